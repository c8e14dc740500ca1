"""A record of the names and attributes that the kernel may have cached, so that they can be invalidated. Pure.

Replies are grouped by time into generations, and a generation is discarded as a whole once all of it has expired. While
more than ENTRIES_MAX are recorded, replies get a short timeout, which bounds the record by the rate of requests.
"""

import math
from collections import defaultdict
from collections.abc import Set as AbstractSet
from typing import Final

import attrs

from dwd.model.ids import InodeNumber

DELIVERY_S: Final = 0.5  # the kernel is assumed to process a reply, and to start its timeout, within this time
# About 60 MiB. A tree walk must fit: du and find list up to 100,000 names before they stat the first.
ENTRIES_MAX: Final = 1 << 19
CROWDED_S: Final = 0.25  # the timeout while the record is full
_GENERATION_S: Final = 0.5


@attrs.define(eq=False)
class Generation:
    """The cacheable replies of one interval."""

    ends: float
    timeout_max: float  # the limit for its replies
    timeout: float = 0.0  # the longest that one of them has
    name_timeout: float = 0.0  # likewise for names; the caller raises it
    # by directory; 0 in place of an inode is a negative entry
    names: defaultdict[InodeNumber, dict[bytes, InodeNumber]] = attrs.field(factory=lambda: defaultdict(dict))
    inodes: set[InodeNumber] = attrs.field(factory=set)
    threads: dict[int, float] = attrs.field(factory=dict)  # when each thread received its last reply
    fragile: set[int] = attrs.field(factory=set)  # threads that can block while they process their reply
    size: int = 0  # counted when the generation ends

    @property
    def expires(self) -> float:
        """The time after which the kernel uses none of these replies."""
        return self.ends + DELIVERY_S + self.timeout


@attrs.define(eq=False)
class Selection:
    """Cached entries that are to be invalidated."""

    names: dict[tuple[InodeNumber, bytes], InodeNumber] = attrs.field(factory=dict)  # 0: no inode, or unknown
    inodes: set[InodeNumber] = attrs.field(factory=set)
    threads: dict[int, float] = attrs.field(factory=dict)  # those that may not have processed their reply yet
    fragile: set[int] = attrs.field(factory=set)
    timeout: float = 0.0  # the longest among them
    name_timeout: float = 0.0

    def add(
        self,
        generation: Generation,
        inodes: set[InodeNumber],
        names: dict[tuple[InodeNumber, bytes], InodeNumber],
        now: float,
    ) -> None:
        """Add entries of a generation. Its names are omitted if they have expired."""
        self.inodes |= inodes
        self.timeout = max(self.timeout, generation.timeout)
        left = min(generation.name_timeout, generation.ends + DELIVERY_S + generation.name_timeout - now)
        if names and left > 0:
            self.names |= names
            self.name_timeout = max(self.name_timeout, left)


class KernelEntries:
    """The unexpired generations of one mount. Times are seconds on a single clock."""

    def __init__(self) -> None:
        self._current = Generation(-math.inf, 0.0)
        self._generations: list[Generation] = []

    def replying(self, thread: int, now: float, timeout: float) -> tuple[Generation, float]:
        """Return the generation in which the caller must record a reply, and the timeout to give it."""
        generation = self._current if now < self._current.ends else self._begin(now)
        generation.threads[thread] = now
        if timeout > generation.timeout:
            timeout = generation.timeout = min(timeout, generation.timeout_max)
        return generation, timeout

    def record_request(self, thread: int) -> None:
        """Record that a thread has made a request, and so has processed its earlier replies."""
        for generation in self._generations:
            generation.fragile.discard(thread)

    def rename(self, old: tuple[InodeNumber, bytes], new: tuple[InodeNumber, bytes]) -> None:
        """Exchange the records of two names. A renamed entry keeps its timeout in the kernel."""
        for generation in self._generations:
            names = generation.names
            moved = names[old[0]].pop(old[1], None) if old[0] in names else None
            other = names[new[0]].pop(new[1], None) if new[0] in names else None
            if moved is not None:
                names[new[0]][new[1]] = moved
            if other is not None:
                names[old[0]][old[1]] = other

    def select(self, numbers: AbstractSet[InodeNumber] | None, now: float) -> Selection:
        """Return the unexpired attributes of these inodes and the names that refer to them; None selects all."""
        selection = Selection()
        for generation in self._unexpired(selection, now):
            inodes = generation.inodes if numbers is None else generation.inodes & numbers
            if inodes or (numbers is None and generation.names):
                cached = {
                    (parent, name): number
                    for parent, names in generation.names.items()
                    if numbers is None or not inodes.isdisjoint(names.values())
                    for name, number in names.items()
                    if numbers is None or number in inodes
                }
                selection.add(generation, inodes, cached, now)
        return selection

    def select_contents(self, number: InodeNumber, now: float) -> Selection:
        """Return the unexpired attributes of an inode and, for a directory, the names in it."""
        selection = Selection()
        for generation in self._unexpired(selection, now):
            cached = {(number, name): child for name, child in generation.names.get(number, {}).items()}
            if cached or number in generation.inodes:
                selection.add(generation, {number}, cached, now)
        return selection

    def _unexpired(self, selection: Selection, now: float) -> list[Generation]:
        """Return the unexpired generations, and add their threads to a selection."""
        generations = [generation for generation in self._generations if generation.expires > now]
        for generation in generations:
            selection.threads |= {thread: at for thread, at in generation.threads.items() if now < at + DELIVERY_S}
            selection.fragile |= generation.fragile
        return generations

    def _begin(self, now: float) -> Generation:
        last = self._current
        last.size = max(len(last.inodes), sum(map(len, last.names.values())))
        self._generations = [generation for generation in self._generations if generation.expires > now]
        is_full = sum(generation.size for generation in self._generations) > ENTRIES_MAX
        self._current = Generation(now + _GENERATION_S, CROWDED_S if is_full else math.inf)
        self._generations.append(self._current)
        return self._current
