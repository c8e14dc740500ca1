"""A mount's requests beside leases: which a query waits for, what is granted, and the order of what was foreseen."""

from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from dwd.gateways.mount_services import MountServices
from dwd.model.errors import Overloaded
from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId, SessionId
from dwd.model.limits import NAME_BYTES_MAX
from dwd.namespace import leases, queries
from dwd.namespace.records import LeaseStanding
from dwd.namespace.state import State
from dwd.wire import messages as wire

_BARRED_MAX: Final = 256  # refuse; a mount has at most 100 requests of the kernel in hand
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
        case wire.GetInode() | wire.Read() | wire.ReadHashes() | wire.GetXattr() | wire.ListXattrs():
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


class Barred:
    """The queries of one connection that wait for leases of others.

    They are not in its hand meanwhile, for the holders may wait for what comes behind them; each is taken up again
    when the connection has room for it.
    """

    def __init__(self, services: MountServices, *, is_full: Callable[[], bool], is_over: Callable[[], bool]) -> None:
        self._services = services
        self._is_full = is_full
        self._is_over = is_over
        self._count = 0

    def add(self, session: SessionId, query: wire.Request, answer: Callable[[], None]) -> None:
        """Call `answer` when nothing is in the way. Raises Overloaded."""

        def obstacles() -> set[LeaseId]:
            return set() if self._is_over() else in_the_way(self._services.metadata.state, session, query)

        def go_on() -> None:
            if self._is_full() and not self._is_over():
                raise Overloaded("its connection has too much in hand")
            self._count -= 1
            if not self._is_over():
                answer()

        if self._count >= _BARRED_MAX:
            raise Overloaded(f"{self._count} requests of this mount wait for leases of others; try again later")
        self._services.mounts.recalling.when_clear(obstacles, go_on)
        self._count += 1


class Foreseen:
    """The changes of one connection that its mount has answered itself: whatever else it asks comes behind them."""

    def __init__(self) -> None:
        self._submitted = 0
        self._ended = 0
        self._behind: deque[tuple[int, trio.Event]] = deque()  # bounded by the connection, as all that is slow

    def go_before(self, request: wire.Request) -> bool:
        """Whether a request has to wait for some; among themselves they keep their order by convoys."""
        return self._ended < self._submitted and not (isinstance(request, wire.Mutate) and request.stamp)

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
