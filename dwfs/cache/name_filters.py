"""Which names a directory cannot have, where it has too many to be known whole: each create looks for a free one.

Rules: a filter is made before the daemon is asked for the hashes of its directory, and from then on each name that is
changed here sets its bit. So a name whose hash the daemon has passed, and whose bit is not set, is free; of any other
nothing is said. No bit is cleared: a filter that is too full goes, and another may be made.
"""

from collections.abc import Iterable
from typing import Final

from dwd.model.ids import InodeNumber
from dwd.model.units import MIB
from dwd.namespace.keys import name_hash

BYTES_MAX: Final = 16 * MIB  # of all filters; shed the oldest
_BYTES_FOR_EACH: Final = 4  # entry: then one free name in thirty is asked for all the same
_BYTES_LEAST: Final = 16_384  # so there are a thousand filters at most
_FULL_PART: Final = 8  # of its bits are set: the directory has four times the names that it had
MISSES_LEAST: Final = 16  # free names that the daemon was asked for: then a large directory may be worth a filter
MISSES_LEAST_OF_SMALL: Final = 256  # one that could be known whole: it was read by then, and has not stayed
_ENTRIES_FOR_EACH: Final = 8192  # of those misses
_ENTRIES_FOR_EACH_IF_FULL: Final = 256  # what a miss costs: filters that shed each other cost no more than the misses
_COUNTED_MAX: Final = 4096  # directories with misses; then all are counted anew


class NameFilter:
    """Of one directory."""

    def __init__(self, size_bytes: int, seed: int) -> None:
        self.size_bytes: Final = size_bytes
        self.seed: Final = seed
        self.passed: float = 0  # all hashes below it were told
        self._bits = bytearray(size_bytes)
        self._set = 0

    @property
    def is_full(self) -> bool:
        """Whether a new one would be of more use."""
        return self._set * _FULL_PART > 8 * self.size_bytes

    def told(self, hashes: Iterable[int], passed: float) -> None:
        """The daemon has these, and no others from where it was asked up to there."""
        self._add(hashes)
        self.passed = passed

    def changed(self, name: bytes) -> None:
        """There may be such a name from now on."""
        self._add((name_hash(name, self.seed),))

    def lacks(self, name: bytes) -> bool:
        """Whether a name is free for certain."""
        hashed = name_hash(name, self.seed)
        return hashed < self.passed and not self._bits[(hashed >> 3) % self.size_bytes] & 1 << (hashed & 7)

    def _add(self, hashes: Iterable[int]) -> None:
        bits, size = self._bits, self.size_bytes
        for hashed in hashes:
            place, bit = (hashed >> 3) % size, 1 << (hashed & 7)
            if not bits[place] & bit:
                bits[place] |= bit
                self._set += 1


class NameFilters:
    """By their directories."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._filters: dict[InodeNumber, NameFilter] = {}
        self._misses: dict[InodeNumber, int] = {}  # of directories without one
        self._bytes_max = bytes_max
        self.held_bytes = 0

    def get(self, parent: InodeNumber) -> NameFilter | None:
        """That of a directory."""
        return self._filters.get(parent)

    def missed(self, parent: InodeNumber, entries: int, *, is_small: bool) -> bool:
        """The daemon was asked for a free name in a directory of so many: whether it is worth a filter now."""
        if parent in self._filters or 2 * entries > self._bytes_max:  # it would soon be full
            return False
        if len(self._misses) >= _COUNTED_MAX:
            self._misses.clear()
        misses = self._misses[parent] = self._misses.get(parent, 0) + 1
        has_room = self.held_bytes + self._size_for(entries) <= self._bytes_max
        for_each = _ENTRIES_FOR_EACH if has_room else _ENTRIES_FOR_EACH_IF_FULL
        return misses >= (MISSES_LEAST_OF_SMALL if is_small else MISSES_LEAST) and misses * for_each >= entries

    def begin(self, parent: InodeNumber, entries: int, seed: int) -> NameFilter:
        """A new one, which says nothing yet."""
        self.forget(parent)
        made = self._filters[parent] = NameFilter(self._size_for(entries), seed)
        self.held_bytes += made.size_bytes
        while self.held_bytes > self._bytes_max:
            self.forget(next(iter(self._filters)))
        return made

    def changed(self, parent: InodeNumber, name: bytes) -> None:
        """There may be such a name from now on."""
        its = self._filters.get(parent)
        if its is not None:
            its.changed(name)
            if its.is_full:
                self.forget(parent)

    def forget(self, parent: InodeNumber) -> None:
        """That of one directory."""
        self._misses.pop(parent, None)
        its = self._filters.pop(parent, None)
        if its is not None:
            self.held_bytes -= its.size_bytes

    def clear(self) -> None:
        """Forget all."""
        self._filters.clear()
        self._misses.clear()
        self.held_bytes = 0

    def _size_for(self, entries: int) -> int:
        return min(max(entries * _BYTES_FOR_EACH, _BYTES_LEAST), self._bytes_max)
