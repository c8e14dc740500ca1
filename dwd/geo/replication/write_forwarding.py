"""Write forwarding to a realm's primary region. A change is acknowledged once it has replicated back.

The mount's session and request number are forwarded too, and the primary stores the outcome, so a change is applied
once however often it is sent. Each mount's changes are sent in order. An acknowledged change is already in the local
state, which gives read-your-writes consistency.
"""

import errno
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import filterfalse
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.replication.frozen_realms import RETRY_REQUEST, when_open
from dwd.geo.replication.remote_sessions import RemoteSessions
from dwd.geo.replication.resent_changes import ResentChanges
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.model.errors import BadRequest, DwError, Unreachable
from dwd.model.ids import LogIndex, RequestNumber, SessionId
from dwd.model.inode import Inode
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.realms import NOT_AT_PRIMARY, client_outcome, may_change
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    CloseSession,
    Command,
    Link,
    MakeNode,
    PutLocks,
    ReclaimLease,
    RemovalBy,
    RenewLocks,
    Replicate,
    ReserveName,
    ReserveSpace,
    ReturnLeases,
    SetAttributes,
    Shippable,
    StoreData,
    TakeLease,
    TakeNumbers,
    Transfer,
    without_actor,
)
from dwd.statemachine.schema.file_commands import (
    CloneRange,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
)
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.storage.files.writer import FileWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from dwd.storage.segments.segments import new_buffer
from dwd.system.runtime.delays import DELAYS
from dwd.wire.messages import Mutate, Store
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import ForwardChange, ForwardedChangeReply, StoreThere

_REPLY_TIMEOUT_S: Final = 30.0
_REPLICATION_TIMEOUT_S: Final = 30.0
_RETRY_S: Final = 0.2  # delay before looking for a new primary
_FAILOVER_S: Final = 20.0  # later in an outage, changes fail at once
_RECONNECT_S: Final = 1.0  # likewise, for a primary with one node and no automatic failover
_LATE_REPLY_S: Final = 1.0  # how long a primary may still reply once an election has replaced it
_PRIMARY_REPLACED: Final = "the primary region was replaced before it replied; the change may have been applied"
_WAKING_OPERATIONS: Final = frozenset({Replicate, Transfer, PutRealm})
_LocalFileOperation = MakeUnnamed | ReleaseUnnamed | ReplaceEntry
_LocalOnlyOperation = (
    TakeNumbers
    | TakeLease
    | ReclaimLease
    | ReserveSpace
    | ReserveName
    | ReturnLeases
    | PutLocks
    | RenewLocks
    | CloneRange
    | RemovePartitionRoot
    | RemovePartitionStub
)


class WriteForwarder:
    """The client side of write forwarding, which each node runs for its mounts."""

    def __init__(self, metadata: Metadata, calls: RegionCalls) -> None:
        self._metadata = metadata
        self._calls = calls
        self._session_locks: dict[SessionId, trio.Lock] = {}
        self._outages: dict[RegionId, tuple[float, float]] = {}  # the start, and the time of the latest failure
        self._arrived = trio.Event()
        self._in_flight: dict[trio.CancelScope, RealmRecord] = {}
        self._resent = ResentChanges(metadata.state, time.time_ns)

    def applied(self, command: Command, _: Outcome) -> None:
        """Wake waiters when remote changes arrive or a realm changes, and clean up after closed sessions."""
        operation = command.operation
        if isinstance(operation, CloseSession):
            self._session_locks.pop(operation.session, None)
            self._resent.closed(operation.session)
        elif type(operation) in _WAKING_OPERATIONS:
            self._resent.observe(self._metadata.state)
            arrived, self._arrived = self._arrived, trio.Event()
            arrived.set()
            for scope, realm in self._in_flight.items():
                if self._elected_successor(realm):
                    scope.deadline = min(scope.deadline, trio.current_time() + _LATE_REPLY_S)

    def _elected_successor(self, before: RealmRecord) -> RegionId | None:
        """Return the region that has replaced a realm's primary by an automatic failover, if any."""
        current = region_rows.realms(self._metadata.state).get(before.id)
        return current.primary if current and current.voters and current.primary != before.primary else None

    def connected(self, session: SessionId, next_request: RequestNumber) -> None:
        """Record that a mount may have sent its earlier requests on another connection."""
        self._resent.connected(session, next_request)

    def check_resent(self, session: SessionId, request: Mutate | Store) -> None:
        """Raise Unreachable if a former primary may have applied a request that must not run twice."""
        if not self._resent.includes(session, request.request):
            return
        if isinstance(request, Store):
            operation: Shippable | _LocalOnlyOperation = StoreData(None, request.files)
            is_repeatable = not request.append
        else:  # a change with a timestamp was made under a lease, and is never forwarded
            operation, is_repeatable = request.operation, bool(request.stamp)
        if is_repeatable or isinstance(operation, _LocalOnlyOperation | _LocalFileOperation):
            return
        has_outcome = self._metadata.recalled(session, request.request) is not None
        if not has_outcome and self._resent.predates_primary(self._metadata.state, operation):
            raise Unreachable(_PRIMARY_REPLACED)

    def is_sent(self, operation: Shippable | _LocalOnlyOperation) -> bool:
        """Return whether a change must be forwarded to its primary region instead of logged locally."""
        if not self._metadata.state.volume.region or isinstance(operation, _LocalOnlyOperation):
            return False  # inode numbers, leases and locks are local
        if isinstance(operation, _LocalFileOperation):
            return False  # so are unnamed files and content versions
        realm = may_change(self._metadata.state, operation)
        return realm is not None and realm.forwards and realm.primary != self._metadata.state.volume.region

    async def change(self, session: SessionId, request: Mutate) -> Outcome:
        """Forward a change to the primary. Raises Unreachable or the primary's Fault; retrying is safe."""
        if isinstance(request.operation, _LocalOnlyOperation):
            raise BadRequest("a region grants inode numbers, leases and locks only to its own mounts")
        operation = without_actor(request.operation) if isinstance(request.operation, RemovalBy) else request.operation
        forwarded = ForwardChange(session, request.request, request.answered, operation)
        return await self._send(session, operation, forwarded)

    async def store(self, session: SessionId, request: Store, data: bytes) -> Outcome:
        """Forward a data write to the primary, with the same guarantees as `change()`."""
        forwarded = StoreThere(session, request.request, request.answered, request.files, data, request.append)
        return await self._send(session, StoreData(None, request.files), forwarded)

    async def declined(self, operation: Shippable | _LocalOnlyOperation) -> Refused:
        """Return the reply for a change that the local log refused with EROFS. See `when_open()`."""
        if isinstance(operation, _LocalOnlyOperation):
            return NOT_AT_PRIMARY
        return await when_open(self._metadata.state, operation, may_forward=True)

    async def _send(self, session: SessionId, operation: Shippable, request: ForwardChange | StoreThere) -> Outcome:
        is_declined = False
        with trio.move_on_after(_REPLY_TIMEOUT_S):
            while True:
                is_declined = False
                realm = may_change(self._metadata.state, operation)
                if realm is None:
                    return RETRY_REQUEST  # this region accepts the change by now
                with DELAYS.during("region", self._name_of(realm.primary)):
                    async with self._session_locks.setdefault(session, trio.Lock()):
                        if (reply := await self._deliver(realm, request)) is None:
                            continue
                    if not isinstance(reply, ForwardedChangeReply):
                        raise BadRequest(f"unexpected reply {type(reply).__name__} from region {realm.primary}")
                    if not (is_declined := reply.outcome == NOT_AT_PRIMARY):
                        await self._wait_for_replication(realm, reply.upto)
                        return self._with_local_inodes(operation, reply.outcome)
                await trio.sleep(_RETRY_S)  # no longer the primary; the new one will be known soon
        if is_declined:
            return NOT_AT_PRIMARY
        raise Unreachable(f"the primary region did not confirm the change within {_REPLY_TIMEOUT_S:.0f} s")

    async def _deliver(self, realm: RealmRecord, request: ForwardChange | StoreThere) -> PeerReply | None:
        """Send a request, and repeat it through a short outage. Return None if it should go to a new primary.

        A new primary may have the change but not its outcome. It therefore gets only a request that was never sent, or
        a write that does no harm when repeated. Raises Unreachable for any other, or if the outage lasts.
        """
        state, started = self._metadata.state, trio.current_time()
        is_repeatable = isinstance(request, StoreThere) and not request.append
        may_have_run = not is_repeatable and self._resent.includes(request.session, request.request)
        while (current := region_rows.realms(state).get(realm.id)) is not None and current.primary == realm.primary:
            try:
                reply = await self._request(realm, request)
            except Unreachable as failure:
                if not (self._elected_successor(realm) or self._may_recover(realm, started)):
                    raise
                may_have_run |= failure.may_have_run
                await trio.sleep(_RETRY_S)
                continue
            except DwError as failure:
                if may_have_run:  # a mount would repeat a refused change as a new one
                    raise Unreachable(f"the change may have been applied before this error: {failure}") from failure
                raise
            self._outages.pop(realm.primary, None)
            if not (may_have_run and isinstance(reply, ForwardedChangeReply) and reply.outcome == NOT_AT_PRIMARY):
                return reply
            await trio.sleep(_RETRY_S)
        if may_have_run and not is_repeatable:
            raise Unreachable(_PRIMARY_REPLACED)
        return None

    async def _request(self, realm: RealmRecord, request: ForwardChange | StoreThere) -> PeerReply:
        """Send a request once. A failover ends the wait, since a lost region does not close its connections."""
        with trio.CancelScope() as scope:
            self._in_flight[scope] = realm
            try:
                return (await self._calls.request(realm.primary, request, _REPLY_TIMEOUT_S))[0]
            finally:
                del self._in_flight[scope]
        raise Unreachable("the primary region was replaced before it replied")

    def _may_recover(self, realm: RealmRecord, started: float) -> bool:
        """Record a failed request, and return whether a new connection, node or primary may still take it."""
        now, record = trio.current_time(), region_rows.find_region(self._metadata.state, realm.primary)
        first, last = self._outages.get(realm.primary, (started, now))
        first = first if now - last < _FAILOVER_S else started
        self._outages[realm.primary] = (first, now)
        has_substitute = realm.voters or (record is not None and len(record.addresses) > 1)
        return now - first < (_FAILOVER_S if has_substitute else _RECONNECT_S)

    def _name_of(self, region: RegionId) -> str:
        record = region_rows.find_region(self._metadata.state, region)
        return str(region) if record is None else record.name

    async def _wait_for_replication(self, realm: RealmRecord, upto: LogIndex) -> None:
        primary = realm.primary
        with trio.move_on_after(_REPLICATION_TIMEOUT_S):
            while True:
                arrived, record = self._arrived, region_rows.find_region(self._metadata.state, primary)
                if record is not None and not record.partially_resynced and record.applied >= upto:
                    return
                if self._elected_successor(realm) == self._metadata.state.volume.region:
                    return  # it has every acknowledged change, but `upto` may include others
                await arrived.wait()
        raise Unreachable(
            f"region {primary} applied the change, but it was not replicated back within {_REPLICATION_TIMEOUT_S:.0f} s"
        )

    def _with_local_inodes(self, operation: Shippable, outcome: Outcome) -> Outcome:
        """Return the outcome with the local inodes. Raises Unreachable if a newly linked inode is missing."""
        if isinstance(outcome, Refused):
            return outcome
        if isinstance(operation, StoreData):  # the mount treats omitted inodes as deleted
            outcome = replace(outcome, inodes=tuple(filterfalse(self._was_skipped_by_resync, outcome.inodes)))
        elif isinstance(operation, SetAttributes) and any(map(self._was_skipped_by_resync, outcome.inodes)):
            return Refused(errno.ESTALE)
        found = [self._metadata.state.find_inode(inode.number) for inode in outcome.inodes]
        if isinstance(operation, MakeNode | Link) and None in found:  # the mount would mistake the parent for it
            raise Unreachable(
                "the file was created but no longer exists: it was removed, or the primary region changed"
            )
        return Done(tuple(inode for inode in found if inode is not None), (), outcome.value)

    def _was_skipped_by_resync(self, remote_inode: Inode) -> bool:
        """Return whether a change to an unlinked file predates a full resync, which omits such files."""
        state = self._metadata.state
        realm = None if remote_inode.links else region_rows.realms(state).get(remote_inode.realm)
        primary = None if realm is None else region_rows.find_region(state, realm.primary)
        return primary is not None and bool(primary.marks) and remote_inode.changed <= primary.marks[0][0]


@attrs.frozen
class ForwardedWriteHandler:
    """The server side of write forwarding, which runs on every node of the primary region."""

    metadata: Metadata
    writer: FileWriter
    sessions: RemoteSessions
    levels: WriteQuorum
    recall: Callable[[], Awaitable[None]]  # recalls a mount's exclusive lease on the volume
    submit: Callable[[SessionOperation, Callable[[Outcome], None]], None]  # logs a change once no lease conflicts

    async def change(self, region: RegionId, request: ForwardChange) -> ForwardedChangeReply:
        """Apply a change forwarded from another region's mount."""
        await self.sessions.open(region, request.session)
        await self.recall()
        operation = SessionOperation(request.operation, request.session, request.request, request.answered)
        outcome = await self._submit_and_wait(partial(self.submit, operation))
        return await self._build_reply(
            request.operation, client_outcome(self.metadata.state, request.operation, outcome)
        )

    async def store(self, region: RegionId, request: StoreThere) -> ForwardedChangeReply:
        """Apply a data write forwarded from another region's mount."""
        await self.sessions.open(region, request.session)
        await self.recall()
        store = Store(request.request, request.answered, request.files, durable=False, append=request.append)
        if length := len(request.data):
            buffer = new_buffer(length)
            buffer[:length] = request.data
            outcome = await self.writer.store(request.session, store, buffer, length)
        else:
            outcome = await self._submit_and_wait(partial(self.writer.store_inline, request.session, store))
        return await self._build_reply(StoreData(None, request.files), outcome)

    async def _submit_and_wait(self, submit: Callable[[Callable[[Outcome], None]], None]) -> Outcome:
        """Submit an operation and wait for its outcome."""
        completed = trio.Event()
        outcomes: list[Outcome] = []

        def done(outcome: Outcome) -> None:
            outcomes.append(outcome)
            completed.set()

        submit(done)
        self.metadata.pump()
        await completed.wait()
        return outcomes[0]

    async def _build_reply(self, operation: Shippable | _LocalOnlyOperation, outcome: Outcome) -> ForwardedChangeReply:
        """Wait until the change is durable at its level, and reply with an outbox index that includes it."""
        if outcome == NOT_AT_PRIMARY and not isinstance(operation, _LocalOnlyOperation):
            outcome = await when_open(self.metadata.state, operation, may_forward=False)
        if self.levels.is_far(outcome):
            await self.levels.reached(outcome)
        upto = outbox.last(self.metadata.state)
        await self.metadata.barrier()
        return ForwardedChangeReply(outcome, upto)
