"""Which leases are worth asking for. Pure; times are seconds of one clock.

A lease costs an entry of the log, and three more and a wait to whoever it is in the way of. So one to read is wished
for what was seen twice, a while apart, and had not changed; one to write for what was changed twice. A write lease that
was recalled, or not granted, is not wished for again for a while, which doubles while that goes on: two mounts that
fight over a directory soon work as if there were no leases.

Bound: _REMEMBERED_MAX inodes in each table; the older half goes.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final, TypeVar

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import LEASE_INODES_MAX
from dwd.namespace.lease_commands import TakeLease

UNCHANGED_S: Final = 0.25  # then it is worth a read lease
BUSY_S: Final = 0.02  # between two changes: one program's few changes of one thing come closer
_BUSY_S_MAX: Final = 0.5  # who changes something less often gains nothing by holding it back
PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 60.0
_CALM_S: Final = 5.0  # behind a pause without a recall: then the next is the shortest again
_NUMBERS: Final = 1 << 14  # inode numbers lent with a lease on a directory in which something was made
_REMEMBERED_MAX: Final = 1 << 15

_Value = TypeVar("_Value")


class Wishes:
    """What this mount had to ask the daemon for."""

    def __init__(self) -> None:
        self._seen: dict[InodeNumber, tuple[LogIndex, float]] = {}  # in which revision, since when
        self._changed: dict[InodeNumber, float] = {}
        self._paused: dict[InodeNumber, tuple[float, float]] = {}  # until when, for how long
        self._to_read: dict[InodeNumber, None] = {}
        self._to_write: dict[InodeNumber, bool] = {}  # whether something is made in it
        self._emptied: dict[InodeNumber, None] = {}  # directories whose entries are wished for, too

    def __bool__(self) -> bool:
        """Whether there is something to ask for."""
        return bool(self._to_read or self._to_write or self._emptied)

    def seen(self, inode: Inode, now: float) -> None:
        """The daemon was asked for an inode."""
        changed, since = self._seen.get(inode.number, (0, now))
        if changed != inode.changed:
            _keep(self._seen, inode.number, (inode.changed, now))
        elif now - since >= UNCHANGED_S:
            del self._seen[inode.number]
            _keep(self._to_read, inode.number, None)

    def changed(self, number: InodeNumber, now: float, *, makes: bool = False) -> None:
        """An inode was changed without a lease; `makes`: something was made in it."""
        since = self._changed.get(number)
        if since is None or now - since > _BUSY_S_MAX or self._is_paused(number, now):
            _keep(self._changed, number, now)
        elif now - since >= BUSY_S:
            del self._changed[number]
            _keep(self._to_write, number, makes or self._to_write.get(number, False))

    def emptied(self, directory: InodeNumber) -> None:
        """A name left a directory that is leased, and what it led to was not."""
        _keep(self._emptied, directory, None)

    def take_emptied(self) -> InodeNumber | None:
        """One of those directories: the caller knows their entries, and says entries()."""
        return self._emptied.popitem()[0] if self._emptied else None

    def entries(self, numbers: Iterable[InodeNumber], now: float) -> None:
        """The first of these are likely to be changed next."""
        for number in islice((one for one in numbers if not self._is_paused(one, now)), LEASE_INODES_MAX):
            _keep(self._to_write, number, self._to_write.get(number, False))

    def lost(self, numbers: Iterable[InodeNumber], now: float) -> None:
        """Others want these, which this mount wanted to write."""
        for number in numbers:
            until, pause = self._paused.get(number, (now, 0.0))
            pause = min(2 * pause, PAUSE_S_MAX) if pause and now < until + _CALM_S else PAUSE_S_MIN
            _keep(self._paused, number, (now + pause, pause))
            self._to_write.pop(number, None)

    def take(self) -> TakeLease | None:
        """What to ask for next. A directory in which things are made has a lease of its own: it is recalled alone."""
        making = next((number for number, makes in self._to_write.items() if makes), None)
        if making is not None:
            del self._to_write[making]
            return TakeLease((making,), writes=True, count=_NUMBERS)
        wished = self._to_write or self._to_read
        numbers = tuple(islice(wished, LEASE_INODES_MAX))
        for number in numbers:
            del wished[number]
        return TakeLease(numbers, writes=wished is self._to_write) if numbers else None

    def _is_paused(self, number: InodeNumber, now: float) -> bool:
        return number in self._paused and now < self._paused[number][0]


def _keep(table: dict[InodeNumber, _Value], number: InodeNumber, value: _Value) -> None:
    table[number] = value
    if len(table) > _REMEMBERED_MAX:
        for old in list(islice(table, _REMEMBERED_MAX // 2)):
            del table[old]
