"""Lease handling for mount requests: conflicts with queries, grants, and ordering of write-back changes."""

import errno
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from dwd.model.cluster import ReadLevel
from dwd.model.errors import NamespaceRefusal, Overloaded
from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId, SessionId
from dwd.model.limits import LEASE_TERM_S, NAME_BYTES_MAX
from dwd.model.region import GeoLevel
from dwd.servers.mount.services import MountServices
from dwd.statemachine.geo.realms import is_changed_here, is_read_only
from dwd.statemachine.namespace import leases, queries
from dwd.statemachine.namespace.read_levels import effective
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.command_rules import entry_inodes
from dwd.statemachine.schema.commands import TakeLease
from dwd.statemachine.schema.records import InodeLeaseState
from dwd.statemachine.schema.state import State
from dwd.storage.files.mounts import Mount
from dwd.wire import messages as wire

_BLOCKED_MAX: Final = 256  # further queries are refused; a mount has at most 100 kernel requests in flight
DENIED: Final = wire.Leased(NO_LEASE, (), ())


def blocking_leases(state: State, session: SessionId, query: wire.Request) -> set[LeaseId]:
    """Return other sessions' write leases on the inodes that a query would return."""
    if not leases.table(state).has_other_writers(session):
        return set()
    numbers = _returned_inodes(state, query)
    found = leases.obstacles(state, session, numbers, to_write=False)
    if found and type(query) is wire.GetAccess:
        return found - {lease.id for lease in leases.table(state).shared_on(query.number)}
    if found and type(query) is wire.Lookup:
        found -= leases.unconcerned(state, ((query.parent, query.name),))
        return found | leases.obstacles(state, session, numbers[1:], to_write=False)
    return found


def _returned_inodes(state: State, query: wire.Request) -> list[InodeNumber]:
    match query:
        case wire.Lookup():
            return entry_inodes(state, query.parent, query.name)
        case wire.ReadDirectory():
            return [query.number, *queries.numbers_listed(state, query.number, query.cookie, query.entries_max)]
        case wire.GetInode() | wire.Read() | wire.FindData() | wire.ReadHashes() | wire.GetXattr() | wire.ListXattrs():
            return [query.number]
        case wire.GetLock() | wire.MapReads():
            return [query.number]
        case _:
            return []


def is_denied(services: MountServices, mount: Mount, request: TakeLease) -> bool:
    """Return whether a level or this node's limits on replication lag rule out a lease.

    Raises:
        NamespaceRefusal: EOPNOTSUPP, the mount gets no leases at present.
    """
    if not services.mounts.grants_leases(mount):
        raise NamespaceRefusal(errno.EOPNOTSUPP, "leases are not being granted at present")
    state = services.metadata.state
    if not (request.writes or services.freshness.is_always_fresh) and any(
        _is_unleasable(state, number) for number in request.numbers
    ):
        return True
    if not state.volume.region:
        return False
    return (request.writes and services.mounts.is_lag_bounded) or not services.recent.lasts(LEASE_TERM_S)


def _is_unleasable(state: State, number: InodeNumber) -> bool:
    """Return whether a read lease would break the promise of an inode's level in a cluster.

    A lease relies on clocks, which read level quorum must not. Its recall needs a majority of nodes, for which a write
    at replication level eventual must not wait.
    """
    if effective(state, number) is ReadLevel.QUORUM:
        return True
    inode = state.find_inode(number) if state.volume.region else None
    realm = region_rows.realms(state).get(inode.realm) if inode is not None and inode.is_regular else None
    return realm is not None and realm.level is GeoLevel.EVENTUAL and is_changed_here(state, realm)


def granted(state: State, lease: LeaseId) -> wire.Leased:
    """Build the reply to a lease request from the current inodes.

    The outcome stored for a retry may be older than what the mount has seen since.
    """
    record = leases.table(state).by_id.get(lease)
    if record is None or record.state is not InodeLeaseState.HELD:
        return DENIED
    inodes = [inode for inode in map(state.find_inode, record.numbers) if inode is not None]
    short = tuple(inode for inode in inodes if len(inode.target) <= NAME_BYTES_MAX)  # so that the reply fits in a frame
    if not state.volume.region:
        return wire.Leased(lease, record.numbers, short, record.first, record.end)
    read_only = tuple(inode.number for inode in inodes if is_read_only(state, inode))
    forwards = any(realm.forwards and not is_changed_here(state, realm) for realm in region_rows.realms(state).values())
    return wire.LeasedInRegion(lease, record.numbers, short, record.first, record.end, read_only, forwards)


def lease_status(services: MountServices, session: SessionId) -> wire.LeaseStatusReply:
    """Return a session's held and recalled leases. The state must be up to date."""
    own = leases.table(services.metadata.state).held_by(session)
    if not services.recent.lasts(LEASE_TERM_S):  # cached reads would exceed the limit on staleness
        return wire.LeaseStatusReply((), tuple(record.id for record in own))
    held = tuple(record.id for record in own if record.state is InodeLeaseState.HELD)
    return wire.LeaseStatusReply(held, tuple(record.id for record in own if record.state is not InodeLeaseState.HELD))


class LeaseBlockedQueries:
    """The queries of one connection that are blocked by other sessions' leases.

    They do not count against the connection's in-flight limits, because the lease holders may be waiting for later
    requests on the same connection. Each resumes when the connection has capacity for it.
    """

    def __init__(self, services: MountServices, *, is_full: Callable[[], bool], is_closed: Callable[[], bool]) -> None:
        self._services = services
        self._is_full = is_full
        self._is_closed = is_closed
        self._count = 0

    def add(self, session: SessionId, query: wire.Request, on_unblocked: Callable[[], None]) -> None:
        """Call `on_unblocked` once no lease blocks the query. Raises Overloaded."""

        def obstacles() -> set[LeaseId]:
            return set() if self._is_closed() else blocking_leases(self._services.metadata.state, session, query)

        def resume() -> None:
            if self._is_full() and not self._is_closed():
                raise Overloaded("the connection has too many requests in flight")
            self._count -= 1
            if not self._is_closed():
                on_unblocked()

        if self._count >= _BLOCKED_MAX:
            raise Overloaded(
                f"{self._count} requests from this mount are waiting for leases held by other mounts; try again later"
            )
        self._services.mounts.recalling.when_clear(obstacles, resume)
        self._count += 1


class PendingWritebacks:
    """The pending write-back changes of one connection. All other requests are ordered after them."""

    def __init__(self) -> None:
        self._submitted = 0
        self._ended = 0
        self._waiters: deque[tuple[int, trio.Event]] = deque()  # bounded by the connection's in-flight limit

    def must_wait(self, request: wire.Request) -> bool:
        """Return whether a request must wait for pending write-back changes.

        Write-back changes do not wait for each other here: ordered batches preserve their order.
        """
        return self._ended < self._submitted and not (isinstance(request, wire.Mutate) and request.stamp)

    def submitted(self) -> None:
        """Record that a write-back change was submitted."""
        self._submitted += 1

    def ended(self) -> None:
        """Record that the oldest pending change has completed."""
        self._ended += 1
        while self._waiters and self._waiters[0][0] <= self._ended:
            self._waiters.popleft()[1].set()

    def all_ended(self) -> trio.Event:
        """Return an event that is set when all currently pending changes have completed."""
        self._waiters.append((self._submitted, trio.Event()))
        return self._waiters[-1][1]
