"""Serving a mount or gateway that has a session. A request that need not wait uses no task and no channel."""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

import trio
from msgspec.structs import replace

from dwd.model.cluster_version import SCOPED_TOKENS, SHARED_FILES, WRITE_FENCES
from dwd.model.errors import (
    BadRequest,
    DwError,
    NamespaceRefusal,
    ProtocolMismatch,
)
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.scope import session_in
from dwd.servers.mount.authorization import Authorizer, Preparation
from dwd.servers.mount.handler import Handler
from dwd.servers.mount.inflight import CHANGES, Incoming
from dwd.servers.mount.journals import claim_journal
from dwd.servers.mount.leases import (
    DENIED,
    LeaseBlockedQueries,
    PendingWritebacks,
    blocking_leases,
    granted,
    is_denied,
    lease_status,
)
from dwd.servers.mount.partitions import count
from dwd.servers.mount.prefetch import read_tree, readers_of, serve_neighbors
from dwd.servers.mount.queries import changed, level_of, reply_to
from dwd.servers.mount.responder import Responder
from dwd.servers.mount.services import MountServices
from dwd.servers.mount.stale_queries import StaleQueries
from dwd.servers.mount.strong_queries import MountReplyMessage
from dwd.statemachine.schema.commands import LeaveWhiteout, PutLocks, RenewLocks, ReserveSpace, TakeLease
from dwd.statemachine.schema.outcomes import Outcome, Refused
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.storage.files.mounts import Mount
from dwd.wire import messages as wire
from dwd.wire.checks import check_request

_Report: TypeAlias = wire.ReportReads | wire.Release | wire.Recalled | wire.Measured | wire.Spans | wire.Flushed
_LOCKING: Final = frozenset({PutLocks, RenewLocks})
_REMOVING_PARTITIONS: Final = frozenset({RemovePartitionRoot, RemovePartitionStub})


class SessionHandler(Handler):
    """The role that Hello selects."""

    def __init__(self, services: MountServices, responder: Responder, authorizer: Authorizer) -> None:
        super().__init__(services, responder, authorizer)
        self._scope_guard = authorizer.scope_guard
        self._mount: Mount | None = None
        self._is_leaving = False  # background requests are ignored, so that they do not cut off the reply to Goodbye
        self._submitted = False  # a submitted change has not been applied yet
        self._writebacks = PendingWritebacks()
        self._stale_queries = StaleQueries(services.freshness, responder, self._resume)
        self._blocked_queries = LeaseBlockedQueries(
            services, is_full=responder.limiter.is_full, is_closed=lambda: responder.nursery is None
        )

    def accepts(self, request: wire.Request) -> bool:  # noqa: ARG002
        """Allow everything between Welcome and the reply to Goodbye."""
        return self._mount is not None or self._is_leaving

    def receive(self, incoming: Incoming) -> Preparation | None:
        """See `Handler.receive`."""
        if self._mount is None:
            return None if self._is_leaving else super().receive(incoming)
        if (preparation := self._authorizer.preparation(incoming)) is not None:
            return preparation
        if self._responder.traces.is_on:
            self._responder.traces.received(incoming.correlation, incoming.request, incoming.context)
        check_request(incoming.request)
        if self._writebacks.must_wait(incoming.request) and not (
            self._services.metadata.keeps_order or incoming.is_renewal
        ):
            self._responder.start(incoming, self._perform_after(self._writebacks.all_ended(), incoming))
        else:
            self._perform(incoming, is_fresh=self._services.freshness.is_always_fresh)
        return None

    def end_batch(self) -> None:
        """See `Handler.end_batch`. The caller then appends the submitted changes to the log."""
        self._stale_queries.schedule()
        self.reads.end_batch()
        self._submitted = False

    def closed(self, *, has_hung_up: bool) -> None:
        """Let the session wait for the mount to reconnect."""
        if self._mount is not None:
            self._services.mounts.disconnected(self._mount, self, has_hung_up=has_hung_up)
        self._services.mounts.invalidator.forget(self.push)

    def disconnect(self) -> None:
        """Close the connection."""
        self._responder.disconnect()

    def _perform(self, incoming: Incoming, *, is_fresh: bool) -> None:
        """Serve a request once the state is as recent as its level requires."""
        responder, correlation, request = self._responder, incoming.correlation, incoming.request
        traced = responder.traces.enter(correlation) if responder.traces.traced else None
        try:
            level = None if is_fresh else level_of(self._services, request)
            realm = responder.strong.realm_of(correlation, request)
            if realm is not None:
                if responder.nursery is not None:
                    serve = partial(self._serve_in_order, incoming)
                    responder.nursery.start_soon(responder.strong.admit(correlation, request, realm, serve))
            elif level is None:
                self._serve_in_order(incoming)
            else:
                self._stale_queries.add(level, incoming)
        except DwError as failure:
            responder.refuse(correlation, failure)
        finally:
            if traced is not None:
                responder.traces.leave(traced)

    async def _perform_after(self, writebacks_ended: trio.Event, incoming: Incoming) -> None:
        await writebacks_ended.wait()
        self._perform(incoming, is_fresh=False)
        self._stale_queries.schedule()
        self._services.metadata.pump()

    def _resume(self, incoming: Incoming) -> None:
        self._perform(incoming, is_fresh=True)

    def _serve_in_order(self, incoming: Incoming) -> None:
        if self._submitted and not isinstance(incoming.request, CHANGES):
            self._submitted = False
            self._services.metadata.pump()  # read your writes, even within one socket read
        self._serve(incoming)

    def _dispatch(self, incoming: Incoming) -> None:
        request, mount, state = incoming.request, self._mount, self._services.metadata.state
        if mount is None:
            if not isinstance(request, wire.Hello):
                raise NamespaceRefusal(errno.ESTALE, "the session has ended")
            self._responder.start(incoming, self._hello(incoming.correlation, request))
            return
        if state.partitions.in_use:
            count(self._services.partitions, request)
        if not blocking_leases(state, mount.session, request):
            self._answer(incoming, mount)
        elif type(request) is wire.TryReadDirectory:
            raise NamespaceRefusal(errno.EWOULDBLOCK)
        else:
            self._blocked_queries.add(mount.session, request, partial(self._resume, incoming))

    def _answer(self, incoming: Incoming, mount: Mount) -> None:  # noqa: PLR0912, PLR0915, C901 - one case per request
        services, correlation, request = self._services, incoming.correlation, incoming.request
        state = services.metadata.state
        match request:
            case wire.Mutate():
                self._mutate(incoming, request, mount)
            case wire.Access():
                self._responder.start(incoming, self._authorizer.access(state, request))
            case wire.Locate():
                self._responder.reply(correlation, self._locate(request))
            case wire.Read():
                self.reads.read(incoming, request, services.reader)
            case wire.Store():
                self._submitted = True
                self._store(incoming, request, mount)
            case wire.Batch():
                if type(request) is wire.MarkedBatch and request.owner:
                    request = replace(request, owner=session_in(self._authorizer.origin.scope, request.owner))
                self._submitted = True
                pending = _Pending(self, incoming, mount.session)
                if services.files.commit(mount.session, request, incoming.payload, incoming.payload_length, pending):
                    self.is_awaited |= request.durable
            case wire.ReadTree():
                self._responder.start(incoming, self._read_tree(request, mount))
            case wire.ReadNeighbors():
                self.reads.start(incoming, partial(self._read_neighbors, correlation, request, mount))
            case wire.GetAccess():  # never cacheable, because it may lack other mounts' files
                self._responder.reply(correlation, reply_to(services, state, request))
            case wire.MapShards():
                self._responder.reply(correlation, wire.ShardMap(()))
            case wire.MapReads():
                self.reads.start(incoming, partial(self._map_reads, correlation, request))
            case wire.Renew():
                self._responder.reply(correlation, lease_status(services, mount.session))
            case wire.GetLock(number=number, wanted=wanted):
                conflicts = state.locks.conflicts(number, mount.session, wanted)
                self._responder.reply(correlation, wire.LockFound(next((lock for _, lock in conflicts), None)))
            case wire.Barrier():
                services.files.sync(InodeNumber(request.number), _Pending(self, incoming, mount.session))
            case (
                wire.ReportReads() | wire.Release() | wire.Recalled() | wire.Measured() | wire.Spans() | wire.Flushed()
            ):
                self._take_report(request, mount)
                self._responder.reply(correlation, wire.Acknowledged())
            case wire.Goodbye():
                self._responder.start(incoming, self._goodbye(mount))
            case wire.SetFence() | wire.CheckFences() | wire.ReportWriters():
                self._responder.start(incoming, services.mounts.fences.answer(mount.session, request))
            case wire.ClaimJournal():
                self._responder.start(incoming, claim_journal(services, mount, self._authorizer.origin.scope, request))
            case wire.GetJournalKey(owner=owner):
                key = services.reader.journal_key(session_in(self._authorizer.origin.scope, owner))
                self._responder.reply(correlation, wire.Value(key))
            case wire.GetDataCertificate():
                self._responder.reply(correlation, self._authorizer.data_certificate())
            case wire.GetPartitionMap(start=start):
                self._responder.reply(correlation, self._authorizer.partition_map(start))
            case wire.Hello() | wire.OpenSnapshot() | wire.OpenGroup() | wire.Confine() | wire.Identify():
                raise BadRequest("duplicate Hello")
            case _:
                self._responder.reply(correlation, self._mark_cacheable(reply_to(services, state, request), mount))

    def _take_report(self, request: _Report, mount: Mount) -> None:
        services = self._services
        match request:
            case wire.ReportReads(bytes_read=bytes_read):
                services.maps.count(bytes_read)
            case wire.Release(numbers=numbers):
                services.orphans.release(mount.session, numbers)
            case wire.Recalled():
                mount.recalled.set()
            case wire.Measured():
                services.mounts.measures.record(mount.session, mount.label, request, is_resumed=mount.is_resumed)
            case wire.Spans(spans=spans, dropped=dropped):
                services.tracing.record_mount_spans(mount.label, spans, dropped)
            case wire.Flushed(number=number):
                mount.flushed = number

    def _locate(self, request: wire.Locate) -> wire.Located:
        located = self._services.reader.locate(self._services.mounts.node, request)
        return located if self._authorizer.may_locate(request.number) else replace(located, has_peers=False)

    def _mark_cacheable(self, reply: MountReplyMessage, mount: Mount) -> MountReplyMessage:
        mounts = self._services.mounts
        if type(reply) is not wire.Found or not mounts.may_cache_replies(mount):
            return reply
        mounts.invalidator.give(self.push)
        return wire.CacheableFound(reply.inode)

    async def _hello(self, correlation: int, hello: wire.Hello) -> wire.Reply | None:
        self._authorizer.enter(hello.label, hello.version)
        origin, mounts = self._authorizer.origin, self._services.mounts
        self._responder.traced_session = hello.session
        if self._scope_guard is not None:
            if hello.version < SCOPED_TOKENS:
                raise ProtocolMismatch("the token has a scope, which the mount's release does not support; upgrade it")
            hello = replace(hello, session=session_in(origin.scope, hello.session))
        self._mount, welcome = await mounts.hello(self, hello, is_remote=origin.is_remote, scope=origin.scope)
        self.takes_payloads = True
        self._services.files.connected(hello.session, hello.next_request)
        if self._scope_guard is not None:  # a problem may name a path
            welcome = replace(welcome, scope=origin.scope, problems=(), orphans=self._orphans_in_scope(welcome.orphans))
        self._mount.can_move = origin.is_remote or self._authorizer.relayed_for is not None
        self._mount.pid, self._mount.host = 0 if origin.is_remote else origin.pid, origin.host
        welcome = self._authorizer.with_audit_policy(welcome, hello.version)
        table = self._services.metadata.state.partitions
        if not (table.in_use and table.is_root):
            return welcome
        self._responder.reply(correlation, welcome)
        self.push(wire.PartitionsChanged())
        if hello.version >= WRITE_FENCES:
            self.push(mounts.fences.notice())
        return None

    async def _goodbye(self, mount: Mount) -> wire.Reply:
        mount.peer = None  # so that closing the session does not cut off the reply
        self._mount = None
        self._authorizer.leave()
        self._is_leaving = True
        try:
            await self._services.mounts.close(mount)
        finally:
            self._is_leaving = False
        return wire.Acknowledged()

    def _mutate(self, incoming: Incoming, request: wire.Mutate, mount: Mount) -> None:
        services, kind = self._services, type(request.operation)
        self._submitted = True
        if kind is LeaveWhiteout and not services.mounts.leaves_whiteouts:
            raise NamespaceRefusal(errno.EINVAL, "whiteouts in a cluster need `dwd upgrade finalize`")
        if isinstance(lease_request := request.operation, TakeLease):
            if is_denied(services, mount, lease_request):
                self._responder.reply(incoming.correlation, DENIED)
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
        if services.files.change(mount.session, request, _Pending(self, incoming, mount.session)) and request.stamp:
            self._writebacks.submitted()

    def _store(self, incoming: Incoming, request: wire.Store, mount: Mount) -> None:
        pending = _Pending(self, incoming, mount.session)
        if self._services.files.store(mount.session, request, incoming.payload, incoming.payload_length, pending):
            self.is_awaited |= request.durable

    async def _read_tree(self, request: wire.ReadTree, mount: Mount) -> wire.Reply:
        state = self._services.metadata.state
        tree = read_tree(state, mount.session, request, self._authorizer.may_read)
        if self._scope_guard is not None:
            self._scope_guard.listed(tree)
        if request.recalls:
            await self._services.mounts.recalling.recall(readers_of(state, mount.session, tree))
        return tree

    async def _read_neighbors(self, correlation: int, request: wire.ReadNeighbors, mount: Mount) -> None:
        reply, payload = await serve_neighbors(self._services, self._authorizer, mount.session, request)
        self._responder.reply(correlation, reply, payload)

    def push(self, message: wire.Push) -> None:
        """Send an unsolicited message."""
        if type(message) is wire.Orphaned:
            message = wire.Orphaned(self._orphans_in_scope(message.numbers))
            if not message.numbers:
                return
        self._responder.reply(0, message)

    def _orphans_in_scope(self, numbers: tuple[InodeNumber, ...]) -> tuple[InodeNumber, ...]:
        """Release the orphans that the mount cannot have open, and return the others."""
        if self._scope_guard is None or self._mount is None:
            return numbers
        outside = set(filter(self._scope_guard.is_outside, numbers))
        self._services.orphans.release(self._mount.session, outside)
        return tuple(number for number in numbers if number not in outside)


class _Pending:
    """A change, write, batch or barrier that the file API is handling (`dwd.storage.files.api.PendingRequest`)."""

    # ruff: noqa: SLF001 - this class is part of the handler's implementation

    __slots__ = ("_handler", "_incoming", "_session", "outcomes")

    def __init__(self, handler: SessionHandler, incoming: Incoming, session: SessionId) -> None:
        self._handler, self._incoming, self._session = handler, incoming, session
        self.outcomes: list[Outcome] = []  # of a batch

    def finish(self, outcome: Outcome) -> None:
        self._handler._responder.reply(self._incoming.correlation, self._reply(outcome))

    def start(self, work: Awaitable[None]) -> None:
        self._handler._responder.start(self._incoming, work)

    def hold(self) -> Callable[[], None]:
        self._handler._responder.limiter.take(self._incoming)
        return partial(self._handler._responder.limiter.release, self._incoming)

    def applied(self) -> None:
        if isinstance(self._incoming.request, wire.Mutate) and self._incoming.request.stamp:
            self._handler._writebacks.ended()

    def _reply(self, outcome: Outcome) -> wire.Reply:
        services, request = self._handler._services, self._incoming.request
        if isinstance(outcome, Refused):
            return changed(outcome)
        if isinstance(request, wire.Mutate):
            if isinstance(request.operation, TakeLease):
                return granted(services.metadata.state, LeaseId(outcome.value))
            if (audit := self._handler._authorizer.active_audit) is not None:
                audit.applied(request.operation, outcome)
            return wire.Changed(outcome)
        if isinstance(request, wire.Store):
            return wire.Stored(outcome.inodes, services.space.available_to(self._session))
        if isinstance(request, wire.Batch):
            has_regions = bool(services.metadata.state.volume.region)
            return wire.BatchApplied(tuple(self.outcomes), services.space.available_to(self._session), has_regions)
        return wire.Acknowledged()
