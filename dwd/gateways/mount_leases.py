"""A mount's requests beside leases: which a query waits for, what is granted, and the order of what was foreseen."""

from collections import deque
from typing import Final

import trio

from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId, SessionId
from dwd.model.limits import NAME_BYTES_MAX
from dwd.namespace import leases, queries
from dwd.namespace.records import LeaseStanding
from dwd.namespace.state import State
from dwd.wire import messages as wire

_NONE: Final = wire.Leased(NO_LEASE, (), ())


def in_the_way(state: State, session: SessionId, query: wire.Request) -> set[LeaseId]:
    """The write leases of others on what the answer to a query would show."""
    if not leases.table(state).has_other_writers(session):
        return set()
    return leases.obstacles(state, session, _shown(state, query), to_write=False)


def _shown(state: State, query: wire.Request) -> list[InodeNumber]:
    match query:
        case wire.Lookup():
            return leases.at(state, query.parent, query.name)
        case wire.ReadDirectory():
            return [query.number, *queries.numbers_listed(state, query.number, query.cookie, query.entries_max)]
        case wire.GetInode() | wire.Read() | wire.GetXattr() | wire.ListXattrs():
            return [query.number]
        case _:
            return []


def granted(state: State, lease: LeaseId) -> wire.Leased:
    """A lease with its inodes as they are now: the outcome of a retry is older than what its mount has heard since."""
    record = leases.table(state).by_id.get(lease)
    if record is None or record.standing is not LeaseStanding.HELD:
        return _NONE
    inodes = (inode for inode in map(state.find_inode, record.numbers) if inode is not None)
    short = tuple(inode for inode in inodes if len(inode.target) <= NAME_BYTES_MAX)  # all of them fit in a frame
    return wire.Leased(lease, record.numbers, short, record.first, record.end)


def standing(state: State, session: SessionId) -> wire.Standing:
    """The leases of a session, by a state that is fresh."""
    own = [record for record in leases.table(state).by_id.values() if record.session == session]
    held = tuple(record.id for record in own if record.standing is LeaseStanding.HELD)
    return wire.Standing(held, tuple(record.id for record in own if record.standing is not LeaseStanding.HELD))


class Foreseen:
    """The changes of one connection that its mount has answered itself: whatever else it asks comes behind them."""

    def __init__(self) -> None:
        self._submitted = 0
        self._ended = 0
        self._behind: deque[tuple[int, trio.Event]] = deque()  # bounded by the connection, as all that is slow

    @property
    def are_under_way(self) -> bool:
        """Whether one has no outcome yet."""
        return self._ended < self._submitted

    def submitted(self) -> None:
        """There is one more."""
        self._submitted += 1

    def ended(self) -> None:
        """The oldest has its outcome."""
        self._ended += 1
        while self._behind and self._behind[0][0] <= self._ended:
            self._behind.popleft()[1].set()

    def all_ended(self) -> trio.Event:
        """Set when those that are under way now have their outcomes."""
        self._behind.append((self._submitted, trio.Event()))
        return self._behind[-1][1]
