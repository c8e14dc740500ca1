"""What was slow in this mount lately, and who asks it for how much: one process is one mount, so there is one of these.

Rules: of operations that are quick only sums are known, from their meters; what is slow is kept with its parts, and the
oldest go at each bound. No name leaves the process but by dwfs.look_server, which sees who asks.
"""

import re
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Final, Protocol

from dwfs.slowness import SLOW_S, Listing, Requester, Slow, Stretch

SLOW_MAX: Final = 2048  # operations, about 1 MiB
_WAITS_MAX: Final = 2048
_GAPS_MAX: Final = 256
_LISTINGS_MAX: Final = 64
LARGE_ENTRIES: Final = 10_000  # of a directory: listing it takes a tenth of a second and more
_LOADS_MAX: Final = 512  # processes; of those that came first the half is forgotten
_LATE_S: Final = 0.02  # behind what trio promises where requests come all the time
_NAME: Final = re.compile(r"^Name:\t(.*)$", re.MULTILINE)
_PROCESS: Final = re.compile(r"^Tgid:\t(\d+)$", re.MULTILINE)


class Opened(Protocol):
    """What is known of file handles: dwfs.handles."""

    def opener(self, fh: int) -> int:
        """The thread that opened it; 0: not known."""

    def number_of(self, fh: int) -> int:
        """The inode; 0: it is not open."""


class _Nothing:
    def opener(self, _: int) -> int:
        return 0

    def number_of(self, _: int) -> int:
        return 0


class Load:
    """What one thread has asked for."""

    __slots__ = ("operations", "seconds")

    def __init__(self) -> None:
        self.operations = 0
        self.seconds = 0.0


class Lately:
    """See above."""

    def __init__(self) -> None:
        self.handles: Opened = _Nothing()
        self._loads: dict[int, Load] = {}  # by thread, as the kernel names it
        self._slow: deque[Slow] = deque(maxlen=SLOW_MAX)
        self._waits: deque[tuple[int, Stretch]] = deque(maxlen=_WAITS_MAX)  # with the task that waited
        self._late: deque[Stretch] = deque(maxlen=_GAPS_MAX)
        self._away: deque[Stretch] = deque(maxlen=_GAPS_MAX)
        self._away_since: float | None = None
        self._starved: deque[Stretch] = deque(maxlen=_GAPS_MAX)
        self._listings: deque[Listing] = deque(maxlen=_LISTINGS_MAX)

    def asked(self, thread: int, operations: int, seconds: float) -> None:
        """A thread has asked for so many more, which took so long."""
        load = self._loads.get(thread)
        if load is None:
            if len(self._loads) >= _LOADS_MAX:
                for old in list(self._loads)[: _LOADS_MAX // 2]:
                    del self._loads[old]
            load = self._loads[thread] = Load()
        load.operations += operations
        load.seconds += seconds

    def waited(self, task: object, began: float, what: str = "") -> None:
        """A task has waited, until now."""
        now = monotonic()
        if now - began >= SLOW_S:
            self._waits.append((id(task), Stretch(began, now, what)))

    def was_slow(self, task: object, operation: Slow) -> None:
        """An operation is over that took long; what its task waited for belongs to it."""
        waits = []
        for waiter, wait in reversed(self._waits):
            if wait.ended < operation.began:
                break
            if waiter == id(task):
                waits.append(wait)
        pid, program = program_of(operation.pid)
        self._slow.append(
            Slow(
                operation.operation, operation.began, operation.ended, pid, program, operation.number, operation.name,
                operation.failure, tuple(reversed(waits)),
            )
        )  # fmt: skip

    def came_late(self, seconds: float) -> None:
        """Something was due so long ago, and is done now."""
        if seconds >= _LATE_S:
            now = monotonic()
            self._late.append(Stretch(now - seconds, now))

    def was_starved(self, since: float, now: float) -> None:
        """This process or the daemon has waited for a core for much of the time between."""
        if self._starved and self._starved[-1].ended >= since:
            since = self._starved.pop().began
        self._starved.append(Stretch(since, now))

    def lists(self, number: int, entries: int, thread: int) -> Listing | None:
        """Somebody begins to list a directory: where to count that, if it is a large one."""
        if entries < LARGE_ENTRIES:
            return None
        self._listings.append(Listing(number, entries, *program_of(thread), monotonic()))
        return self._listings[-1]

    def daemon_left(self) -> None:
        """There is no connection from now on."""
        if self._away_since is None:
            self._away_since = monotonic()

    def daemon_came(self) -> None:
        """There is one."""
        if self._away_since is not None:
            self._away.append(Stretch(self._away_since, monotonic()))
            self._away_since = None

    def slow(self) -> Sequence[Slow]:
        """Operations that are over."""
        return tuple(self._slow)

    def late(self) -> Sequence[Stretch]:
        """When this process was."""
        return tuple(self._late)

    def starved(self) -> Sequence[Stretch]:
        """When this process or the daemon waited for a core."""
        return tuple(self._starved)

    def listings(self) -> Sequence[Listing]:
        """Of large directories."""
        return tuple(self._listings)

    def away(self) -> Sequence[Stretch]:
        """When there was no daemon, and since when there is none."""
        now = () if self._away_since is None else (Stretch(self._away_since, monotonic()),)
        return (*self._away, *now)

    def requesters(self) -> Sequence[Requester]:
        """By process; those of the kernel itself, and of other pid namespaces, are 0."""
        found: dict[int, Requester] = {}
        for thread, load in self._loads.items():
            pid, program = program_of(thread)
            old = found.get(pid, Requester(pid, program, 0, 0.0))
            operations, seconds = old.operations + load.operations, old.seconds + load.seconds
            found[pid] = Requester(pid, old.program or program, operations, seconds)
        return tuple(found.values())


def program_of(thread: int) -> tuple[int, str]:
    """The process that a thread belongs to, and its name; empty: it has ended."""
    if not thread:
        return 0, ""
    try:
        text = Path(f"/proc/{thread}/status").read_bytes().decode("utf-8", "backslashreplace")  # a name may have a CR
    except OSError:
        return thread, ""
    name, process = _NAME.search(text), _PROCESS.search(text)
    return int(process[1]) if process else thread, name[1] if name else ""


def listed(listing: Listing, began: float) -> None:
    """A part of a large directory was handed over, since `began`."""
    listing.ended = monotonic()
    took = listing.ended - began
    listing.seconds += took
    listing.quick += took if took < SLOW_S else 0.0


LATELY: Final = Lately()
