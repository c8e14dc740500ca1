"""The mount socket server: decodes frames, calls the services and sends replies. It holds no policy.

All requests from one socket read form one proposal, and their immediate replies form one write. An operation that need
not wait uses no task and no channel. Queries that need the state to be confirmed up to date wait together and are
answered together.
"""

import errno
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer, joined
from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster import ReadLevel
from dwd.model.cluster_version import AUDITED_MOUNTS, PARTITIONS, SCOPED_TOKENS, SHARED_FILES, WRITE_FENCES
from dwd.model.errors import (
    BadRequest,
    DwError,
    NamespaceRefusal,
    Overloaded,
    ProtocolMismatch,
    SegmentLost,
    Unreachable,
)
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.limits import CONNECTIONS_MAX, FRAME_PAYLOAD_BYTES_MAX
from dwd.model.mount_audit import Principal
from dwd.model.names import NAME_CHARACTERS_MAX
from dwd.ports import ByteStream
from dwd.servers.mount.audit_guard import AuditGuard, Effect
from dwd.servers.mount.committed_replies import CommittedReplies
from dwd.servers.mount.inflight import InflightLimiter
from dwd.servers.mount.leases import (
    DENIED,
    LeaseBlockedQueries,
    PendingWritebacks,
    blocking_leases,
    granted,
    is_denied,
    lease_status,
)
from dwd.servers.mount.partitions import check_query, count, read_served
from dwd.servers.mount.path_guard import UnknownPath
from dwd.servers.mount.prefetch import read_neighbors, read_tree, readers_of
from dwd.servers.mount.queries import brings, changed, level_of, reply_to
from dwd.servers.mount.remote_stream import RemoteStream
from dwd.servers.mount.request_traces import RequestTraces
from dwd.servers.mount.scope_guard import ScopeGuard
from dwd.servers.mount.services import MountServices, Origin
from dwd.servers.mount.snapshots import MountedSnapshot, open_snapshot
from dwd.servers.mount.strong_queries import MountReplyMessage, StrongQueries
from dwd.statemachine.schema.commands import LeaveWhiteout, PutLocks, RenewLocks, ReserveSpace, TakeLease
from dwd.statemachine.schema.outcomes import Outcome, Refused
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.statemachine.schema.state import State
from dwd.storage.files.mounts import Mount
from dwd.storage.files.reader import FileReader
from dwd.storage.segments.segments import PAYLOAD_SLACK
from dwd.system.net.accept_loop import attend
from dwd.system.net.channel import Channel
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.system.net.relay import relay
from dwd.wire import messages as wire
from dwd.wire.checks import check_request
from dwd.wire.clients import Client, ClientKind, kind_of

_HELLO_S_MAX: Final = 10.0  # a silent connection must not occupy one of the CONNECTIONS_MAX slots
_JOIN_BYTES_MAX: Final = 64 * 1024  # payloads up to this are copied into one send
_Query: TypeAlias = tuple[Frame, wire.Request]
_BATCH_FRAMES_MIN: Final = 16  # requests per read at which an extra event loop iteration is cheap by comparison
_LEASE_POLL_S: Final = 0.05
_CHANGES: Final = (wire.Mutate, wire.Store, wire.Batch)
_GREETINGS: Final = (wire.Hello, wire.OpenSnapshot, wire.OpenGroup, wire.Confine, wire.Identify)
_CHANGE_RETRY_S: Final = 1.0
_LOCKING: Final = frozenset({PutLocks, RenewLocks})
_REMOVING_PARTITIONS: Final = frozenset({RemovePartitionRoot, RemovePartitionStub})

_log = logging.getLogger("dwd.audit")


async def serve_mounts(listener: trio.SocketListener, services: MountServices) -> None:
    """Serve every mount that connects, until cancelled."""
    slots = ConnectionSlots(CONNECTIONS_MAX)
    await attend(listener, lambda stream, slot: MountConnection(stream, services, slot).run(), lambda _: slots)


def _is_deleted(state: State, number: InodeNumber) -> bool:
    return state.find_inode(number) is None or state.is_in_trash(number)


class MountConnection:
    """The server side of one mount connection."""

    def __init__(
        self,
        stream: trio.SocketStream | RemoteStream,
        services: MountServices,
        slot: ConnectionSlot,
        origin: Origin | None = None,
    ) -> None:
        self._held = CommittedReplies(services.metadata.when_durable, self._send_committed)
        self._limiter: InflightLimiter = InflightLimiter(lambda: self._channel.waiting_bytes + self._held.waiting_bytes)
        self._channel: ByteStream
        if isinstance(stream, RemoteStream):
            self._origin, self._channel, stream.secured.on_drained = origin or Origin(), stream, self._limiter.ease
        else:
            self._origin, self._channel = Origin(pid=services.pid_of(stream)), Channel(stream, self._limiter.ease)
        self._services = services
        self._guard = (
            None
            if self._origin.scope is None
            else ScopeGuard(self._origin.scope, services.metadata.state, services.links, services.partitions)
        )
        self._unknown_paths: list[UnknownPath] = []  # of a change that waits for them
        self._principal: Principal | None = None  # as the relaying daemon has named it
        self._audit: AuditGuard | None = None  # of a mount; gateways and drills are recorded otherwise
        self._takes_audit_policy = False
        self._unrecorded: tuple[wire.Request, list[Effect]] | None = None  # a change that waits for its records
        self._is_reader = False  # it has sent OpenReader, and has no session
        self._traced_session = b""  # as the mount knows it
        self._slot = slot  # held from Hello until close, so a mount is never evicted
        self._mount: Mount | None = None
        self._snapshot: MountedSnapshot | None = None  # in place of a session
        self._greeted = False
        self._is_leaving = False  # background requests are ignored, so that they do not cut off the reply to Goodbye
        self._relayed: tuple[int, wire.OpenGroup] | None = None  # also in place of a session
        self._in_batch = False  # the reader task is handling frames and will flush their replies
        self._batches_reads = False
        self._started_reads: list[tuple[int, wire.Read, FileReader]] = []
        self._has_changes = False  # this batch contains a change for the log
        self._submitted = False  # a submitted change has not been applied yet
        self._is_awaited = False  # a request is waiting for that change to become durable
        self._writebacks = PendingWritebacks()
        self._blocked_queries = LeaseBlockedQueries(
            services, is_full=self._limiter.is_full, is_closed=lambda: self._nursery is None
        )
        self._stale: dict[ReadLevel, list[_Query]] = {}  # this batch's queries that need a fresher state
        self._strong = StrongQueries(
            services.strong, services.recent, self._send_reply, self._refuse, self._limiter.wait_for_capacity
        )
        self._nursery: trio.Nursery | None = None
        self._traces = RequestTraces(services.tracing, lambda: self._traced_session)

    async def run(self) -> None:
        """Serve until either side closes the connection. Only exceptions caused by bugs propagate."""
        has_hung_up = not self._origin.is_remote  # a remote mount that this node dismisses needs time to find another
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._send)
                nursery.start_soon(self._end_if_silent)
                await self._read_frames()
                has_hung_up = self._principal is None  # otherwise only the node that relays it may have failed
                if self._relayed is not None:
                    await self._relay(*self._relayed)
                nursery.cancel_scope.cancel()
        finally:
            self._nursery = None
            if self._mount is not None:
                self._services.mounts.disconnected(self._mount, self, has_hung_up=has_hung_up)
            self._services.mounts.invalidator.forget(self.push)
            self._services.mounts.gate.leave(self.disconnect)
            self._services.auditing.observers.discard(self._audit_changed)
            self._channel.close()

    async def _relay(self, correlation: int, request: wire.OpenGroup) -> None:
        """Pass the rest of the connection on to a replica of another group."""
        services = self._services
        try:
            check_request(request)
            self._enter_gate(request.label, max(PARTITIONS, services.metadata.state.version))
            replica, until_failed = await services.partitions.connect(request.group)
        except DwError as failure:
            self._refuse(correlation, failure)
            self._flush()
            return
        ahead: list[wire.Request] = [] if self._guard is None else [wire.Confine(self._guard.scope)]
        if services.metadata.state.version >= AUDITED_MOUNTS:
            ahead.insert(0, wire.Identify(self._origin.principal))
        if isinstance(request, wire.OpenReader):
            ahead.append(request)
        else:
            self._send_reply(correlation, wire.Acknowledged())
            self._flush()
        replica.put(*(encode_header(correlation, len(body), 0) + body for body in map(wire.encode_message, ahead)))
        with suppress(OSError):  # the relay then ends at once
            replica.flush()
        await relay(self._channel, replica, until_failed)

    def _enter_gate(self, label: str, version: int) -> None:
        origin = self._origin
        is_remote = origin.user is not None or bool(self._principal and self._principal.user)
        self._enter_as(Client(kind_of(label, version, is_remote=is_remote), label, origin.pid, origin.host), version)

    def _enter_as(self, client: Client, version: int) -> None:
        services, principal = self._services, self._principal or self._origin.principal
        if client.kind in {ClientKind.MOUNT, ClientKind.SNAPSHOT_MOUNT}:
            client = replace(client, user=principal.user, is_auditable=version >= AUDITED_MOUNTS)
            is_snapshot = client.kind is ClientKind.SNAPSHOT_MOUNT
            self._audit = AuditGuard(services.auditing, principal, client.label, is_snapshot=is_snapshot)
            services.auditing.observers.add(self._audit_changed)
        services.mounts.gate.enter(client, self.disconnect)

    def _with_audit_policy(self, welcome: wire.Welcome, version: int) -> wire.Welcome:
        self._takes_audit_policy = self._audit is not None and version >= AUDITED_MOUNTS
        return replace(welcome, audit=self._services.auditing.policy) if self._takes_audit_policy else welcome

    def _audit_changed(self) -> None:
        if self._audit is not None:
            self._audit.policy_changed()
        if self._takes_audit_policy:
            self.push(wire.AuditChanged(self._services.auditing.policy))

    @property
    def _active_audit(self) -> AuditGuard | None:
        return None if self._services.auditing.policy is None else self._audit

    async def _access(self, request: wire.Access) -> wire.Reply:
        if self._audit is None:
            raise BadRequest("only a mount announces its accesses")
        state = (self._snapshot or self._services.metadata).state
        return await self._audit.access(state, request)

    async def _record_and_handle(self, frame: Frame, request: wire.Request, effects: list[Effect]) -> bool:
        """Hold all requests back until a change is recorded. If that fails, the mount reconnects and resends it."""
        assert self._audit is not None
        self._unrecorded = None
        await self._end_batch()
        try:
            await self._audit.record(self._services.metadata.state, request, effects)
        except DwError as failure:
            await self._postpone_change("recorded", failure)
            return False
        self._begin_batch()
        return self._handle_frame(frame, is_searched=True, is_recorded=True)

    async def _search_and_handle(self, frame: Frame) -> bool:
        """Hold all requests back while the paths of a change are searched for, so that changes keep their order."""
        assert self._guard is not None
        await self._end_batch()
        while self._unknown_paths:
            try:
                with suppress(NamespaceRefusal):  # the check of the change reports it
                    await self._guard.paths.find(self._unknown_paths.pop())
            except DwError as failure:
                await self._postpone_change("checked", failure)
                return False
        self._begin_batch()
        return self._handle_frame(frame, is_searched=True)

    async def _postpone_change(self, step: str, failure: DwError) -> None:
        _log.warning("disconnecting a mount whose change cannot be %s: %s", step, failure)
        await trio.sleep(_CHANGE_RETRY_S)
        self._begin_batch()

    async def _search_and_repeat(self, unknown: UnknownPath, repeat: Callable[[], object]) -> None:
        assert self._guard is not None
        await self._guard.paths.find(unknown)
        repeat()

    def _is_recorded(self, frame: Frame, request: wire.Request) -> bool:
        """Return whether a request may proceed. Otherwise it is refused, or left in `_unrecorded`."""
        if self._audit is None or not isinstance(request, _CHANGES):
            return True
        try:
            effects = self._audit.unrecorded(self._services.metadata.state, request)
        except DwError as failure:
            self._refuse(frame.correlation, failure)
            return False
        self._unrecorded = (request, effects) if effects else None
        return not effects

    def push(self, message: wire.Push) -> None:
        """Send an unsolicited message."""
        if type(message) is wire.Orphaned:
            message = wire.Orphaned(self._orphans_in_scope(message.numbers))
            if not message.numbers:
                return
        self._send_reply(0, message)

    def _orphans_in_scope(self, numbers: tuple[InodeNumber, ...]) -> tuple[InodeNumber, ...]:
        """Release the orphans that the mount cannot have open, and return the others."""
        if self._guard is None or self._mount is None:
            return numbers
        outside = set(filter(self._guard.is_outside, numbers))
        self._services.orphans.release(self._mount.session, outside)
        return tuple(number for number in numbers if number not in outside)

    def disconnect(self) -> None:
        """Close the connection."""
        if self._nursery is not None:
            self._nursery.cancel_scope.cancel()

    async def _send(self) -> None:
        await self._channel.run()
        self.disconnect()

    async def _end_if_silent(self) -> None:
        await trio.sleep(_HELLO_S_MAX)
        if not self._greeted:
            self.disconnect()

    async def _read_frames(self) -> None:
        reader = FrameReader(payload_max=0, slack=PAYLOAD_SLACK)
        while True:
            try:
                count = await self._channel.receive_into(reader.space())
                if self._mount is not None:  # accept payloads only after a successful Hello
                    reader.payload_max = FRAME_PAYLOAD_BYTES_MAX
                frames = reader.received(count) if count else []
            except (OSError, trio.ClosedResourceError, BadRequest):
                return
            while count and not self._services.mounts.may_serve():  # noqa: ASYNC110 - another thread renews the lease
                await trio.sleep(_LEASE_POLL_S)
            if not count or not await self._handle_frames(frames):
                return

    async def _handle_frames(self, frames: list[Frame]) -> bool:
        """Handle the frames of one read, in one batch if limits allow. Return False to close the connection."""
        keep_open = True
        self._begin_batch()
        for frame in frames:
            if self._limiter.is_full():
                await self._end_batch()
                self._begin_batch()
            self._batches_reads = len(frames) > 1 and not self._traces.traced
            keep_open = self._handle_frame(frame)
            if self._unknown_paths:
                keep_open = await self._search_and_handle(frame)
            if self._unrecorded is not None:
                keep_open = await self._record_and_handle(frame, *self._unrecorded)
            if not keep_open:
                break
        if len(frames) >= _BATCH_FRAMES_MIN and not self._services.metadata.keeps_order:
            await trio.lowlevel.cancel_shielded_checkpoint()  # let other mounts' changes join the same append
        await self._end_batch()
        return keep_open

    def _begin_batch(self) -> None:
        self._in_batch = True
        self._services.metadata.syncs.gather()

    async def _end_batch(self) -> None:
        """Append to the log, flush replies, and wait until the connection is below its in-flight limits."""
        metadata = self._services.metadata
        self._schedule_stale_queries()
        self._finish_started_reads()
        if self._is_awaited:
            metadata.syncs.sync_while_logging(metadata.pump)
        else:
            metadata.pump()
        metadata.syncs.sync_gathered()
        self._submitted = self._is_awaited = False
        self._in_batch = False
        self._flush()
        await self._limiter.wait_for_capacity()
        had_changes, self._has_changes = self._has_changes, False
        if had_changes and metadata.is_behind:
            await metadata.catch_up()  # connections that only read skip this wait

    def _handle_frame(self, frame: Frame, *, is_searched: bool = False, is_recorded: bool = False) -> bool:
        """Handle a request or start a task for it. Return False to close the connection."""
        try:
            request, context = wire.decode_traced(frame.body)
        except BadRequest:
            return False
        if isinstance(request, _GREETINGS):
            return not self._greeted and self._handle_greeting(frame, request)
        if (mount := self._mount) is None:
            return self._is_leaving or self._handle_without_session(frame, request)
        if self._guard is not None and not is_searched and (unknown := self._guard.unknown_paths(request)):
            self._unknown_paths = unknown
            return True
        if not (self._services.auditing.policy is None or is_recorded or self._is_recorded(frame, request)):
            return True
        if self._traces.is_on:
            self._traces.received(frame.correlation, request, context)
        if self._writebacks.must_wait(request) and not self._services.metadata.keeps_order:
            self._start(
                frame,
                self._perform_after_writebacks(self._writebacks.all_ended(), frame, request, mount),
                frame.payload_length,
            )
        else:
            self._perform(frame, request, mount, is_fresh=self._services.freshness.is_always_fresh)
        return True

    def _handle_greeting(
        self, frame: Frame, request: wire.Hello | wire.OpenSnapshot | wire.OpenGroup | wire.Confine | wire.Identify
    ) -> bool:
        state = self._services.metadata.state
        if isinstance(request, wire.Identify):
            is_first, self._principal = self._principal is None, request.principal
            return is_first and not self._origin.is_remote
        if isinstance(request, wire.Confine):
            if self._origin.is_remote or state.version < SCOPED_TOKENS:
                return False
            self._origin = Origin(user=request.scope.user, scope=request.scope)
            self._guard = ScopeGuard(request.scope, state, self._services.links, self._services.partitions)
            return True
        if not (isinstance(request, wire.OpenReader) or self._slot.hold()):  # a reader gives way to a mount
            return False
        self._greeted = True
        if isinstance(request, wire.OpenReader) and request.group == state.partitions.group.id:
            self._start(frame, self._open_reader(request))
        elif isinstance(request, wire.OpenGroup):
            self._relayed = (frame.correlation, request)
        elif isinstance(request, wire.OpenSnapshot):
            self._start(frame, self._open_snapshot(request))
        else:
            self._start(frame, self._hello(frame.correlation, request))
        return self._relayed is None

    def _handle_without_session(self, frame: Frame, request: wire.Request) -> bool:  # noqa: C901 - a case each
        snapshot = self._snapshot
        if snapshot is None and not (self._is_reader and isinstance(request, wire.ReadLocated)):
            return False
        try:
            check_request(request)
            state, live = (snapshot or self._services.metadata).state, self._services.metadata.state
            if snapshot is not None and live.partitions.in_use:
                check_query(live, request)
            if self._guard is not None:
                self._guard.check(state, request)
            if (audit := self._active_audit) is not None:
                audit.check_read(state, request)
            if isinstance(request, wire.Read):
                self._read(frame.correlation, request, (snapshot or self._services).reader)
            elif isinstance(request, wire.Access):
                self._start(frame, self._access(request))
            elif isinstance(request, wire.GetPartitionMap):
                self._send_reply(frame.correlation, self._partition_map(request.start))
            elif snapshot is not None:
                self._send_reply(frame.correlation, snapshot.reply_to(request))
        except UnknownPath as unknown:
            self._start(frame, self._search_and_repeat(unknown, partial(self._handle_without_session, frame, request)))
        except DwError as failure:
            self._refuse(frame.correlation, failure)
        return True

    def _perform(self, frame: Frame, request: wire.Request, mount: Mount, *, is_fresh: bool) -> None:
        traced = self._traces.enter(frame.correlation) if self._traces.traced else None
        try:
            check_request(request)
            level = None if is_fresh else level_of(self._services, request)
            realm = self._strong.realm_of(frame.correlation, request)
            if realm is not None:
                dispatch = partial(self._dispatch, frame, request, mount)
                if self._nursery is not None:
                    self._nursery.start_soon(self._strong.admit(frame.correlation, request, realm, dispatch))
            elif level is None:
                self._dispatch(frame, request, mount)
            else:
                self._stale.setdefault(level, []).append((frame, request))
                self._limiter.take(brings(request))
        except DwError as failure:
            self._refuse(frame.correlation, failure)
        finally:
            if traced is not None:
                self._traces.leave(traced)

    async def _perform_after_writebacks(
        self, ended: trio.Event, frame: Frame, request: wire.Request, mount: Mount
    ) -> None:
        await ended.wait()
        self._perform(frame, request, mount, is_fresh=False)
        self._schedule_stale_queries()
        self._services.metadata.pump()

    def _schedule_stale_queries(self) -> None:
        """Schedule this batch's deferred queries to run once the state is fresh enough."""
        if not self._stale:
            return
        stale, self._stale = self._stale, {}
        for level, waiting in stale.items():
            refuse = partial(self._refuse_stale, waiting)
            try:
                self._services.freshness.when_fresh(level, partial(self._serve_stale, waiting), refuse)
            except Overloaded:
                refuse()

    def _serve_stale(self, waiting: "list[_Query]") -> None:
        self._end_waiting(waiting)
        mount = self._mount
        if self._nursery is None or mount is None:
            return  # the mount has disconnected
        in_batch, self._in_batch = self._in_batch, True
        for frame, request in waiting:
            self._perform(frame, request, mount, is_fresh=True)
        self._end_replies(in_batch=in_batch)

    def _refuse_stale(self, waiting: "list[_Query]") -> None:
        self._end_waiting(waiting)
        failure = Unreachable("no response from a cluster leader; see `dwd node ls`")
        in_batch, self._in_batch = self._in_batch, True
        for frame, _ in waiting:
            self._refuse(frame.correlation, failure)
        self._end_replies(in_batch=in_batch)

    def _end_waiting(self, waiting: "list[_Query]") -> None:
        """Release the queries' in-flight reservations. Those that go on to wait for disk are counted again."""
        for _, request in waiting:
            self._limiter.release(brings(request))

    def _end_replies(self, *, in_batch: bool) -> None:
        self._in_batch = in_batch
        if not in_batch:
            self._flush()

    def _admit(self, frame: Frame, request: wire.Request, mount: Mount) -> bool:
        """Return whether to serve a request now. Otherwise it is answered or waits for leases. Raises DwError."""
        services, state = self._services, self._services.metadata.state
        if self._submitted and not isinstance(request, _CHANGES):
            self._submitted = False
            services.metadata.pump()  # read your writes, even within one socket read
        if state.partitions.in_use:
            check_query(state, request)
            count(services.partitions, request)
        if self._guard is not None:
            if isinstance(request, wire.GetInode) and _is_deleted(state, request.number):
                self._send_reply(frame.correlation, wire.Found(None))
                return False
            try:
                self._guard.check(state, request)
            except UnknownPath as unknown:
                repeat = partial(self._perform, frame, request, mount, is_fresh=True)
                self._start(frame, self._search_and_repeat(unknown, repeat))
                return False
        if services.auditing.policy is not None and self._audit is not None:
            self._audit.check_read(state, request)
        if not blocking_leases(state, mount.session, request):
            return True
        if type(request) is wire.TryReadDirectory:
            raise NamespaceRefusal(errno.EWOULDBLOCK)
        self._blocked_queries.add(mount.session, request, partial(self._perform, frame, request, mount, is_fresh=True))
        return False

    def _dispatch(self, frame: Frame, request: wire.Request, mount: Mount) -> None:  # noqa: PLR0912, PLR0915, C901 - one case per request
        services, correlation = self._services, frame.correlation
        state = services.metadata.state
        if not self._admit(frame, request, mount):
            return
        match request:
            case wire.Mutate():
                self._mutate(frame, request, mount)
            case wire.Access():
                self._start(frame, self._access(request))
            case wire.Locate():
                self._send_reply(correlation, self._locate(request))
            case wire.Read():
                self._read(frame.correlation, request, services.reader)
            case wire.Store():
                self._has_changes = self._submitted = True
                self._store(frame, request, mount)
            case wire.Batch():
                self._has_changes = self._submitted = True
                pending = _Pending(self, frame, request, mount.session)
                if services.files.commit(mount.session, request, frame.payload, frame.payload_length, pending):
                    self._is_awaited |= request.durable
            case wire.ReadTree():
                self._start(frame, self._read_tree(request, mount))
            case wire.ReadNeighbors():
                self._start_read(correlation, request, partial(self._read_neighbors, correlation, request, mount))
            case wire.GetAccess():  # never cacheable, because it may lack other mounts' files
                self._send_reply(correlation, reply_to(services, state, request))
            case wire.MapShards():
                shard_map = wire.ShardMap(()) if self._origin.is_remote else services.reader.map_shards(request)
                self._send_reply(correlation, shard_map)
            case wire.Renew():
                self._send_reply(correlation, lease_status(services, mount.session))
            case wire.GetLock(number=number, wanted=wanted):
                conflicts = state.locks.conflicts(number, mount.session, wanted)
                self._send_reply(correlation, wire.LockFound(next((lock for _, lock in conflicts), None)))
            case wire.Barrier():
                services.files.sync(InodeNumber(request.number), _Pending(self, frame, request, mount.session))
            case wire.Release(numbers=numbers):
                services.orphans.release(mount.session, numbers)
                self._send_reply(correlation, wire.Acknowledged())
            case wire.Recalled():
                mount.recalled.set()
                self._send_reply(correlation, wire.Acknowledged())
            case wire.Measured():
                services.mounts.measures.record(mount.session, mount.label, request, is_resumed=mount.is_resumed)
                self._send_reply(correlation, wire.Acknowledged())
            case wire.Spans(spans=spans, dropped=dropped):
                services.tracing.record_mount_spans(mount.label, spans, dropped)
                self._send_reply(correlation, wire.Acknowledged())
            case wire.Goodbye():
                self._start(frame, self._goodbye(mount))
            case wire.SetFence() | wire.CheckFences() | wire.ReportWriters():
                self._start(frame, services.mounts.fences.answer(mount.session, request))
            case wire.Flushed(number=number):
                mount.flushed = number
                self._send_reply(correlation, wire.Acknowledged())
            case wire.GetPartitionMap(start=start):
                self._send_reply(correlation, self._partition_map(start))
            case wire.Hello() | wire.OpenSnapshot() | wire.OpenGroup() | wire.Confine() | wire.Identify():
                raise BadRequest("duplicate Hello")
            case _:
                self._send_reply(correlation, self._mark_cacheable(reply_to(services, state, request), mount))

    def _partition_map(self, start: int) -> wire.PartitionMap:
        access = self._services.partitions
        return access.map_from(start) if self._guard is None else self._guard.partition_map(access, start)

    def _locate(self, request: wire.Locate) -> wire.Located:
        """Name the nodes that have a range. They are of no use if only this one has the file's audit record or path."""
        located = self._services.reader.locate(self._services.mounts.node, request)
        needs_path = self._guard is not None and self._guard.needs_path(request.number)
        return located if self._active_audit is None and not needs_path else replace(located, has_peers=False)

    def _mark_cacheable(self, reply: MountReplyMessage, mount: Mount) -> MountReplyMessage:
        mounts = self._services.mounts
        if type(reply) is not wire.Found or not mounts.may_cache_replies(mount):
            return reply
        mounts.invalidator.give(self.push)
        return wire.CacheableFound(reply.inode)

    async def _open_reader(self, request: wire.OpenReader) -> wire.Reply:
        check_request(request)
        self._enter_gate(request.label, AUDITED_MOUNTS)
        self._is_reader = True
        return wire.Acknowledged()

    async def _open_snapshot(self, request: wire.OpenSnapshot) -> wire.Reply:
        gate, origin = self._services.mounts.gate, self._origin
        self._enter_as(
            gate.snapshot_reader(request.name[:NAME_CHARACTERS_MAX], origin.pid, origin.host), request.version
        )
        self._snapshot, opened = await open_snapshot(self._services, request, origin.scope)
        if self._guard is not None:
            self._guard.paths.partitions.snapshot = opened.id
        return replace(opened, welcome=self._with_audit_policy(opened.welcome, request.version))

    async def _hello(self, correlation: int, hello: wire.Hello) -> wire.Reply | None:
        check_request(hello)
        self._enter_gate(hello.label, hello.version)
        origin, mounts, self._traced_session = self._origin, self._services.mounts, hello.session
        if self._guard is not None:
            if hello.version < SCOPED_TOKENS:
                raise ProtocolMismatch("the token has a scope, which the mount's release does not support; upgrade it")
            hello = replace(hello, session=self._guard.session_for(hello.session))
        self._mount, welcome = await mounts.hello(self, hello, is_remote=origin.is_remote, scope=origin.scope)
        self._services.files.connected(hello.session, hello.next_request)
        if self._guard is not None:  # a problem may name a path
            welcome = replace(welcome, scope=origin.scope, problems=(), orphans=self._orphans_in_scope(welcome.orphans))
        self._mount.can_move = origin.is_remote or self._principal is not None
        self._mount.pid, self._mount.host = 0 if origin.is_remote else origin.pid, origin.host
        welcome = self._with_audit_policy(welcome, hello.version)
        table = self._services.metadata.state.partitions
        if not (table.in_use and table.is_root):
            return welcome
        self._send_reply(correlation, welcome)
        self.push(wire.PartitionsChanged())
        if hello.version >= WRITE_FENCES:
            self.push(mounts.fences.notice())
        return None

    async def _goodbye(self, mount: Mount) -> wire.Reply:
        mount.peer = None  # so that closing the session does not cut off the reply
        self._mount = None
        self._services.mounts.gate.leave(self.disconnect)
        self._is_leaving = True
        try:
            await self._services.mounts.close(mount)
        finally:
            self._is_leaving = False
        return wire.Acknowledged()

    def _mutate(self, frame: Frame, request: wire.Mutate, mount: Mount) -> None:
        services, kind = self._services, type(request.operation)
        self._has_changes = self._submitted = True
        if kind is LeaveWhiteout and not services.mounts.leaves_whiteouts:
            raise NamespaceRefusal(errno.EINVAL, "whiteouts in a cluster need `dwd upgrade finalize`")
        if isinstance(lease_request := request.operation, TakeLease):
            if is_denied(services, mount, lease_request):
                self._send_reply(frame.correlation, DENIED)
                return
            services.mounts.recalling.recall_surplus()
            # it may be for file locks, which recall no reader themselves
            if lease_request.writes and len(lease_request.numbers) == 1:
                services.mounts.recalling.recall_readers(mount.session, lease_request.numbers[0])
        if kind in _REMOVING_PARTITIONS and not services.metadata.state.partitions.in_use:
            raise NamespaceRefusal(errno.EOPNOTSUPP, "the volume has no partitions")
        if kind in _LOCKING and services.metadata.state.version < SHARED_FILES:
            raise NamespaceRefusal(errno.EOPNOTSUPP, "cluster-wide locks need `dwd upgrade finalize`")
        mount.wants_space |= kind is ReserveSpace
        if (
            services.files.change(mount.session, request, _Pending(self, frame, request, mount.session))
            and request.stamp
        ):
            self._writebacks.submitted()

    def _store(self, frame: Frame, request: wire.Store, mount: Mount) -> None:
        pending = _Pending(self, frame, request, mount.session)
        if self._services.files.store(mount.session, request, frame.payload, frame.payload_length, pending):
            self._is_awaited |= request.durable

    def _read(self, correlation: int, request: wire.Read, reader: FileReader) -> None:
        """Reply to a read. The small ones of a batch all start their disk I/O before any of them waits for it."""
        if isinstance(request, wire.ReadLocated):
            self._start_read(correlation, request, partial(self._read_located, correlation, request, reader))
            return
        defers = self._batches_reads and request.length <= _JOIN_BYTES_MAX
        data = reader.read_nowait(request.number, request.offset, request.length, poll=not defers)
        if data is None and defers:
            self._started_reads.append((correlation, request, reader))
            self._limiter.take(request.length)
        else:
            self._finish_read(correlation, request, reader, data)

    def _finish_started_reads(self) -> None:
        started, self._started_reads, self._batches_reads = self._started_reads, [], False
        for correlation, request, reader in started:
            data = None
            with suppress(DwError):  # the read that waits reports it
                data = reader.read_nowait(request.number, request.offset, request.length)
            self._finish_read(correlation, request, reader, data)
            self._limiter.release(request.length)

    def _finish_read(self, correlation: int, request: wire.Read, reader: FileReader, data: Buffer | None) -> None:
        if data is not None:
            self._send_reply(correlation, wire.Bytes(), data)
            return

        async def read() -> None:
            pieces = await read_served(self._services.metadata.state, reader, request)
            self._send_reply(correlation, wire.Bytes(), *pieces)

        self._start_read(correlation, request, read)

    def _start_read(self, correlation: int, request: wire.Request, read: Callable[[], Awaitable[None]]) -> None:
        """Start a task that runs `read` once the limiter admits it."""

        async def attempt(admitted: trio.Event, *, is_queued: bool = True) -> None:
            if is_queued:
                await admitted.wait()
            try:
                if is_queued and self._guard is not None:  # the file may have left the scope
                    await self._guard.search_and_check((self._snapshot or self._services.metadata).state, request)
                await read()
            finally:
                self._limiter.release_read()

        async def run(admitted: trio.Event, *, is_queued: bool) -> None:
            try:
                try:
                    await attempt(admitted, is_queued=is_queued)
                except SegmentLost as failure:
                    if isinstance(request, wire.ReadLocated | wire.ReadNeighbors):  # the mount falls back to Read
                        raise
                    await self._limiter.retry_read(attempt, failure)
            except DwError as failure:
                self._refuse(correlation, failure)

        if self._nursery is not None:
            admitted = self._limiter.queue_read()
            self._nursery.start_soon(partial(run, admitted, is_queued=not admitted.is_set()))

    async def _read_located(self, correlation: int, request: wire.ReadLocated, reader: FileReader) -> None:
        self._send_reply(correlation, wire.Bytes(), *await reader.read_located(self._services.mounts.node, request))

    def _may_read(self, number: InodeNumber) -> bool:
        return all(guard is None or guard.allows(number) for guard in (self._guard, self._active_audit))

    async def _read_tree(self, request: wire.ReadTree, mount: Mount) -> wire.Reply:
        state = self._services.metadata.state
        tree = read_tree(state, mount.session, request, self._may_read)
        if self._guard is not None:
            self._guard.listed(tree)
        if request.recalls:
            await self._services.mounts.recalling.recall(readers_of(state, mount.session, tree))
        return tree

    async def _read_neighbors(self, correlation: int, request: wire.ReadNeighbors, mount: Mount) -> None:
        state, reader = self._services.metadata.state, self._services.reader
        self._send_reply(
            correlation, *await read_neighbors(state, reader, mount.session, request.number, self._may_read)
        )

    def _start(
        self, frame: Frame, work: Awaitable[wire.Reply | None], held_bytes: int = 0, *, is_change: bool = False
    ) -> None:
        """Start a task that runs `work` and replies to the frame."""

        async def run_and_reply() -> None:
            try:
                reply = await work
                if reply is not None:
                    self._send_reply(frame.correlation, reply)
            except DwError as failure:
                self._refuse(frame.correlation, failure)
            finally:
                self._limiter.release(held_bytes, is_change=is_change)

        self._limiter.take(held_bytes, is_change=is_change)
        if self._nursery is not None:
            self._nursery.start_soon(run_and_reply)

    def _refuse(self, correlation: int, failure: DwError) -> None:
        self._send_reply(correlation, self._traces.failed(correlation, failure))

    def _send_reply(self, correlation: int, message: MountReplyMessage, *payload: Buffer) -> None:
        if correlation in self._strong.held:
            self._strong.hold(correlation, message, joined(payload))
            return
        if self._traces.is_on:
            self._traces.replied(correlation, message)
        body, length = wire.encode_message(message), sum(map(len, payload)) if payload else 0
        header = encode_header(correlation, len(body), length)
        output = self._held if self._services.mounts.has_standbys else self._channel
        if not 0 < length <= _JOIN_BYTES_MAX:
            output.put(header + body, *payload)
        else:
            output.put(b"".join((header, body, *payload)))
        if not self._in_batch:
            self._services.metadata.after_outcomes(self._flush)

    def _send_committed(self, buffers: list[Buffer]) -> None:
        if self._nursery is not None:
            self._channel.put(*buffers)
            self._flush_channel()
            self._limiter.ease()

    def _flush(self) -> None:
        if self._held.waiting_bytes:
            self._held.flush()
        self._flush_channel()

    def _flush_channel(self) -> None:
        try:
            self._channel.flush()
        except OSError:
            self.disconnect()
        self._limiter.flushed()


class _Pending:
    """A change, write, batch or barrier that the file API is handling (`dwd.storage.files.api.PendingRequest`)."""

    # ruff: noqa: SLF001 - this class is part of the connection's implementation

    __slots__ = ("_connection", "_frame", "_request", "_session", "outcomes")

    def __init__(
        self,
        connection: MountConnection,
        frame: Frame,
        request: wire.Mutate | wire.Store | wire.Batch | wire.Barrier,
        session: SessionId,
    ) -> None:
        self._connection, self._frame, self._request, self._session = connection, frame, request, session
        self.outcomes: list[Outcome] = []  # of a batch

    def finish(self, outcome: Outcome) -> None:
        self._connection._send_reply(self._frame.correlation, self._reply(outcome))

    def start(self, work: Awaitable[None], held_bytes: int = 0) -> None:
        self._connection._start(self._frame, work, held_bytes + len(self._frame.body), is_change=True)

    def hold(self) -> Callable[[], None]:
        self._connection._limiter.take(is_change=True)
        return partial(self._connection._limiter.release, is_change=True)

    def applied(self) -> None:
        if isinstance(self._request, wire.Mutate) and self._request.stamp:
            self._connection._writebacks.ended()

    def _reply(self, outcome: Outcome) -> wire.Reply:
        services, request = self._connection._services, self._request
        if isinstance(outcome, Refused):
            return changed(outcome)
        if isinstance(request, wire.Mutate):
            if isinstance(request.operation, TakeLease):
                return granted(services.metadata.state, LeaseId(outcome.value))
            if (audit := self._connection._active_audit) is not None:
                audit.applied(request.operation, outcome)
            return wire.Changed(outcome)
        if isinstance(request, wire.Store):
            return wire.Stored(outcome.inodes, services.space.available_to(self._session))
        if isinstance(request, wire.Batch):
            has_regions = bool(services.metadata.state.volume.region)
            return wire.BatchApplied(tuple(self.outcomes), services.space.available_to(self._session), has_regions)
        return wire.Acknowledged()
