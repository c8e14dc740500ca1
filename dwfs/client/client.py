"""The daemon client: one persistent connection, with call timeouts and resending after a reconnect.

A call is registered, sent, and parked until its reply or its deadline. If the connection is lost, `Client.run`
reconnects (starting the embedded daemon if nothing is listening), sends `Hello` with the same session, and resends all
outstanding requests in order. The daemon's stored outcomes ensure that each mutation is applied once. The layers above
this module never see frames.

The mount's journal may hold a call back until the changes that must precede it have been applied (`Client.gate`).
A call also waits while its class of requests has no credit (dwfs.client.credits).

A call with `no_timeout` waits for as long as the daemon is offline. Background stores use this; their data
stays readable in the meantime. On a hard mount all calls do, and one that an outage fails is sent again
(dwfs.client.hard_calls).
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Context, copy_context
from functools import partial
from time import perf_counter
from typing import Final, Protocol, TypeAlias

import attrs
import trio

from dwd.codec.frame import Frame, FrameReader
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadRequest, DwError, Fault, NamespaceRefusal, Unreachable
from dwd.model.ids import InodeNumber, RequestNumber
from dwd.model.mount_audit import UNRECORDED, AuditPolicy
from dwd.statemachine.schema.commands import FileData
from dwd.statemachine.schema.outcomes import Done
from dwd.system.host.unix_socket import peer_of
from dwd.system.runtime.background import run_loop
from dwd.wire.messages import (
    AuditChanged,
    Barrier,
    Batch,
    CacheableFound,
    CacheInvalidated,
    Changed,
    Failed,
    FencesChanged,
    FlushRequested,
    Granted,
    LeasesRecalled,
    LocksAvailable,
    LocksLost,
    Logged,
    MountNotification,
    Mutate,
    Mutation,
    Orphaned,
    PartitionsChanged,
    Push,
    Read,
    Recall,
    Reply,
    Request,
    SpaceChanged,
    Store,
    Stored,
    TrashChanged,
    VersionRaised,
    Welcome,
    decode_reply,
)
from dwfs.cache.replies import ReplyCache
from dwfs.cache.spin_policy import SpinPolicy
from dwfs.client.calls import Call, Calls
from dwfs.client.credits import Credits
from dwfs.client.data_identity import DataIdentities, LocalIdentitySource
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions, Connection, Connector, HelloState
from dwfs.client.hard_calls import HardCalls
from dwfs.client.replies import AGAIN_MAX, expect, is_retryable
from dwfs.client.send_queue import SendQueue
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.tracing import KEPT, TRACER
from dwfs.client.uploads import Uploader, UploadingSendQueue
from dwfs.client.waits import Interrupted, Wait

_EXPIRY_PERIOD_S: Final = 0.25
_STORE_SLEEP_FACTOR: Final = 4  # 8 ms, which covers a cluster's commit; only while no other task waits for a reply
_PUSHES: Final = (
    Recall,
    FencesChanged,
    Orphaned,
    Granted,
    LeasesRecalled,
    Logged,
    CacheInvalidated,
    VersionRaised,
    LocksAvailable,
    LocksLost,
    FlushRequested,
    PartitionsChanged,
    SpaceChanged,
    AuditChanged,
    TrashChanged,
)

NamespaceOperation: TypeAlias = Mutation
EarlyAckCallback: TypeAlias = (
    Callable[[], None] | None
)  # called on a store's early acknowledgment (Logged); must not block

log = logging.getLogger("dwfs.client")


class Observer(Protocol):
    """Receiver of connection events and daemon notifications. Its methods must not block."""

    def holding(self) -> tuple[InodeNumber, ...]:
        """Return the orphans to list in `Hello`."""

    def welcomed(self, welcome: Welcome) -> None:
        """Handle a new connection."""

    def pushed(self, push: MountNotification) -> None:
        """Handle a notification from the daemon."""

    def abandoned(self) -> None:
        """Handle an abandoned mutation. It may still have been applied, so the caches may be stale."""


class Gate(Protocol):
    """The order of requests after the changes that the mount has acknowledged (dwfs.engine.journal_gate)."""

    @property
    def is_open(self) -> bool:
        """Whether the daemon has applied all of those changes."""

    def holds(self, client: "Client", call: Call) -> bool:
        """Return whether a call must wait. The gate then releases it later."""


class Announcer(Protocol):
    """The mount's side of auditing (dwfs.engine.auditor)."""

    def set_policy(self, policy: AuditPolicy | None) -> None:
        """Follow the policy of a new connection, or a changed one."""

    def retry(self, call: Call) -> bool:
        """Return whether a read that the daemon has no record of will be announced and sent again."""


class _NoJournal:
    is_open = True

    def holds(self, client: "Client", call: Call) -> bool:  # noqa: ARG002
        return False


@attrs.frozen(eq=False)
class _ActiveConnection:
    """A connection on which requests may be sent."""

    socket: socket.socket
    reader: FrameReader
    credits: Credits


class Client:
    """The mount's client for the daemon protocol."""

    def __init__(self, options: ClientOptions, observer: Observer, poller: FdPoller) -> None:
        self._path = options.address
        self.label = options.label
        self._is_remote = options.remote is not None
        self._refusal: DwError | None = None  # why the daemon refuses this mount; calls then fail promptly
        self._observer = observer
        self._poller = poller
        self._reply_spin = SpinPolicy()
        self._store_spin = SpinPolicy(sleep_factor=_STORE_SLEEP_FACTOR)
        self._reply_cache = ReplyCache()
        self.silence = TimeoutPolicy(options.timeout, options.hard)  # timeout policy
        self._calls = Calls(
            self.silence, self._send_now, self._withdraw, group=options.group, numbering=options.numbering
        )
        self._hard_calls = None if options.hard is None else HardCalls(self._calls, self.silence, self._path)
        self._connector = Connector(options, self._hello_state)
        self._session = options.session
        self._group = options.group
        self._connection: _ActiveConnection | None = None
        enrolled = None if options.remote is None else options.remote.identities
        self.data_identities = DataIdentities(enrolled or LocalIdentitySource(self.call))  # use the root group's
        self.gate: Gate = _NoJournal()
        self.announcer: Announcer | None = None
        self.takes_batches = False  # whether the daemon supports Batch
        self.has_partitions = False
        self.unknown_outcomes = 0  # changes that failed, but may have been applied
        self.version = BASELINE  # of the cluster
        self.connections = 0  # connections made so far
        self.leaves_whiteouts = False  # whether the daemon supports whiteouts
        self.seed_of_hashes: int | None = None  # None unless the daemon supports ReadHashes
        self.measure_s = 0.0  # how often the daemon wants this mount's metrics

    @property
    def daemon(self) -> int:
        """The daemon's pid, or 0 if it is disconnected, remote or in another pid namespace."""
        return 0 if self._connection is None or self._is_remote else peer_of(self._connection.socket).pid

    @property
    def waiting(self) -> int:
        """The number of outstanding calls."""
        return len(self._calls)

    async def run(self, task_status: trio.TaskStatus[Welcome] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the connection; pass the first `Welcome` to `task_status.started`.

        Raises:
            DwError: the first connection failed. Reconnects are retried indefinitely.
        """
        self._calls.daemon_left(trio.current_time())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.expire)
            connection = await self._connector.connect_first(self._refuse_all)
            self._refusal = None
            self._observer.welcomed(connection.welcome)
            task_status.started(connection.welcome)
            await self._serve(connection)
            await self._reconnect_loop()

    async def _reconnect_loop(self) -> None:
        await run_loop("reconnect", self._reconnect_and_serve)

    async def _reconnect_and_serve(self) -> None:
        connection = await self._connector.reconnect(self._refuse_all)
        self._refusal = None
        self._observer.welcomed(connection.welcome)
        await self._serve(connection)

    def order_after(self, gate: Gate) -> None:
        """Let a journal hold back the requests to all groups."""
        self.gate = gate

    # The next seven methods are overridden by dwfs.client.routing, for a volume with several groups.

    def serving(self, number: InodeNumber) -> "Client":  # noqa: ARG002
        """Return the client of an inode's group."""
        return self

    def of_group(self, group: int) -> "Client":  # noqa: ARG002
        """Return the client of a group."""
        return self

    async def owner_of(self, partition: int) -> "Client":  # noqa: ARG002
        """Return the client of a partition's group according to a fresh map. Raises DwError."""
        return self

    async def changed_groups(self) -> list[int]:
        """Return the groups to which this session may have sent changes, in any process. Raises DwError."""
        return [self._group]

    def connect_to(self, group: int) -> "Client | None":
        """Return the client of a group and begin to connect, or return None if the group has ended."""
        return None if group else self

    def all_groups(self) -> "Sequence[Client]":
        """Return the clients of the groups in which this mount has a session."""
        return (self,)

    async def barrier(self, number: InodeNumber) -> None:
        """Make the acknowledged changes in an inode's group durable. Raises the same as `call`."""
        await self.call(Barrier(number))

    @property
    def group(self) -> int:
        """The id of this client's group."""
        return self._group

    @property
    def is_refused(self) -> bool:
        """Whether the daemon refuses this session."""
        return self._refusal is not None

    @property
    def next_request(self) -> RequestNumber:
        """The number that the next mutation will get."""
        return self._calls.next_request

    def unanswered(self) -> list[Call]:
        """Return the outstanding calls of this connection in send order."""
        return self._calls.unanswered()

    def find(self, correlation: int) -> Call | None:
        """Return an outstanding call, or None."""
        return self._calls.find(correlation)

    def adopt(self, call: Call) -> None:
        """Take over and send another client's call, which has had no effect."""
        self._calls.adopt(call)
        self._send_now(call)

    def waits(self) -> Iterable[Wait]:
        """Yield an interruptible `Wait` for each call that has a waiting task."""
        for call in self._calls.unanswered():
            if call.task is not None:
                failure = Interrupted(f"interrupted while waiting for the daemon at {self._path}")
                yield Wait(call.task, call.since, partial(self._abandon, call, failure), type(call.request).__name__)

    async def call(
        self, request: Request, payload: Sequence[bytes | memoryview] = (), *, no_timeout: bool = False
    ) -> Reply:
        """Send a request and wait for the reply.

        Raises:
            Refusal: the daemon refused the request.
            Unreachable: no reply arrived before the timeout.
            Interrupted: the requesting process has a pending signal.
            DaemonFault: the daemon reported a fault.
        """
        cached = self._reply_cache.recall(request)
        if cached is not None and self._is_up_to_date():
            return cached
        return (await self._perform(request, payload, no_timeout=no_timeout)).result()

    def _is_up_to_date(self) -> bool:
        """Return whether no change or call is outstanding and the socket has no unread input, including EOF."""
        return (
            self._connection is not None
            and not len(self._calls)
            and self.gate.is_open
            and not self._poller.poll().daemon
        )

    def locates(self, length: int) -> bool:  # noqa: ARG002
        """Return whether `read` would fetch this many bytes from the nodes that have them."""
        return False

    async def read(self, number: InodeNumber, offset: int, length: int) -> memoryview:
        """Read a range of a file; the result is short only at end of file. Raises the same as `call`."""
        call = await self._perform(Read(number, offset, length), (), no_timeout=False)
        call.result()
        return call.payload

    async def mutate(self, operation: NamespaceOperation) -> Done:
        """Apply a namespace mutation, retrying if its realm is frozen. Raises the same as `call`."""
        tries = 0
        while True:
            request = Mutate(self._calls.number(), self._calls.watermark(), operation)
            try:
                return expect((await self._perform(request, (), no_timeout=False)).result(), Changed).done
            except DwError as error:
                tries += 1
                if tries > AGAIN_MAX or not is_retryable(error):
                    raise

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected to a daemon."""
        return self._connection is not None

    def mutate_nowait(self, operation: NamespaceOperation, stamp: int, on_complete: Callable[[Call], None]) -> None:
        """Send a mutation after all earlier requests, without waiting for the reply.

        `on_complete` is called on completion, however long the daemon is offline. Callbacks run in the order of the
        mutations.
        """
        request = Mutate(self._calls.number(), self._calls.watermark(), operation, stamp)
        call = self._calls.add(request, (), no_timeout=True)
        call.when_over(on_complete)
        call.is_held = self.gate.holds(self, call)
        self._send_now(call)

    def reserve(self, steps: int, logged: EarlyAckCallback = None) -> RequestNumber:
        """Allocate the request numbers of a batch. With them it may be sent again, until `unreserve` is called."""
        return self._calls.reserve(steps, logged)

    def unreserve(self, request: RequestNumber) -> None:
        """Record that a batch will not be sent again under these numbers."""
        self._calls.unreserve(request)

    @property
    def watermark(self) -> RequestNumber:
        """The request number up to which the daemon may discard outcomes."""
        return self._calls.watermark()

    def commit(
        self,
        request: Batch | Mutate | Store,
        payload: Sequence[bytes | memoryview] = (),
        on_complete: Callable[[Call], None] | None = None,
    ) -> Call:
        """Send a batch or one of its steps to this group at once, with no timeout and without waiting.

        `on_complete` is called on completion. A batch that no traced operation waits for is traced as its own
        operation.
        """
        if not TRACER.is_on:
            call = self._calls.add(request, payload, no_timeout=True)
            call.on_complete = on_complete
        else:
            context, is_own = copy_context(), KEPT.get() is None
            if is_own:
                context.run(TRACER.begin)
            call = context.run(self._add, request, payload, no_timeout=True)
            call.on_complete = partial(_end_traced, context, on_complete, is_own=is_own)
        self._send_now(call)
        return call

    def poll_for_batch(self, call: Call) -> None:
        """Poll briefly for the reply to a small batch, without yielding."""
        on_complete = call.on_complete

        def on_late_reply(_: Call) -> None:
            self._store_spin.record_gap(trio.current_time() - call.since)
            if on_complete is not None:
                on_complete(call)

        if not self._poll_for(call, self._reply_spin if self._calls.parked else self._store_spin):
            call.on_complete = on_late_reply

    async def store(
        self,
        files: tuple[FileData, ...],
        payload: Sequence[bytes | memoryview],
        *,
        durable: bool,
        logged: EarlyAckCallback = None,
    ) -> Stored:
        """Store file data, with no timeout. Raises the same as `call`, except `Unreachable`."""
        request = Store(self._calls.number(logged), self._calls.watermark(), files, durable)
        is_own = TRACER.is_on and KEPT.get() is None  # a background store is traced as its own operation
        if is_own:
            TRACER.begin()
        began, failure = perf_counter(), ""
        try:
            return expect((await self._perform(request, payload, no_timeout=True)).result(), Stored)
        except DwError as error:
            failure = error.code
            raise
        finally:
            if is_own:
                TRACER.end("store", perf_counter() - began, failure)

    async def append(self, file: FileData, payload: Sequence[bytes], *, durable: bool) -> Stored:
        """Store data at the end of a file. Raises the same as `call`."""
        request = Store(self._calls.number(), self._calls.watermark(), (file,), durable, append=True)
        return expect((await self._perform(request, payload, no_timeout=False)).result(), Stored)

    def begin_store(self, files: tuple[FileData, ...], *, durable: bool, logged: EarlyAckCallback = None) -> Call:
        """Send a small inline store and poll briefly for the reply, without yielding.

        If no reply has arrived, the caller must wait in `stored`, because nothing else keeps the data.
        """
        call = self._begin(Store(self._calls.number(logged), self._calls.watermark(), files, durable), no_timeout=True)
        if self._poll_for(call, self._reply_spin if self._calls.parked else self._store_spin):
            _trace_call(call)
        return call

    async def stored(self, call: Call) -> Stored:
        """Wait, with no timeout, for the result of `begin_store`. Raises the same as `store`."""
        if not call.is_over:
            await self._wait_parked(call)
            self._store_spin.record_gap(trio.current_time() - call.since)
            _trace_call(call)
        return expect(call.result(), Stored)

    def request(self, request: Request) -> Call:
        """Send a request without waiting. The caller may pass the call to `wait_for_reply` or discard it."""
        return self._begin(request, no_timeout=False)

    async def wait_for_reply(self, call: Call) -> Reply:
        """Wait for the reply to a call made with `request`. Raises the same as `call`."""
        if not call.is_over and not self.poll_for_reply(call):
            await self._wait_parked(call)
        return call.result()

    def _begin(self, request: Request, *, no_timeout: bool) -> Call:
        call = self._add(request, (), no_timeout=no_timeout)
        call.is_held = self.gate.holds(self, call)
        self._send_now(call)
        return call

    def _add(self, request: Request, payload: Sequence[bytes | memoryview], *, no_timeout: bool) -> Call:
        trace = TRACER.kept()
        active = None if trace is None else trace.active
        context = b"" if active is None else TRACER.context(active, self._calls.next_correlation)
        return self._calls.add(request, payload, no_timeout=no_timeout, context=context)

    async def _perform(self, request: Request, payload: Sequence[bytes | memoryview], *, no_timeout: bool) -> Call:
        trace = TRACER.kept()
        if trace is None:
            return await self._exchange(self._calls.add(request, payload, no_timeout=no_timeout))
        context = b"" if trace.active is None else TRACER.context(trace.active, self._calls.next_correlation)
        call = self._calls.add(request, payload, no_timeout=no_timeout, context=context)
        began = perf_counter()
        try:
            await self._exchange(call)
        finally:
            trace.called(call, began, perf_counter())
        return call

    async def _exchange(self, call: Call) -> Call:
        call.is_held = self.gate.holds(self, call)
        if self._connection is not None:
            self._send(self._connection, call)
            if not _is_bulk(call) and self._poll_for(call, self._reply_spin):
                return call
        await self._wait_parked(call)
        return call

    async def _wait_parked(self, call: Call) -> None:
        await self._calls.wait(call)
        self._reply_spin.record_gap(trio.current_time() - call.since)

    def poll_for_reply(self, call: Call) -> bool:
        """Poll for a reply without yielding, until other work is ready; return whether it arrived."""
        return self._poll_for(call, self._reply_spin)

    def _poll_for(self, call: Call, policy: SpinPolicy) -> bool:
        early_acks = self._calls.early_acks
        while call.reply is None and self._connection is not None and early_acks == self._calls.early_acks:
            ready = self._poller.wait(policy)
            if not ready.daemon or not self._try_receive(self._connection):
                break
        return call.reply is not None

    def _try_receive(self, connection: _ActiveConnection) -> bool:
        """Deliver pending input; return False if the connection has closed, as the receive task will also see."""
        try:
            return self._receive_ready(connection)
        except BlockingIOError:
            return not self._poller.has_several_daemons  # the input may be on another connection
        except (OSError, BadRequest) as error:
            log.warning("connection to %s lost: %s", self._path, error)
            self._drop_connection(connection)
            return False

    def _send_now(self, call: Call) -> None:
        if self._connection is not None:
            self._send(self._connection, call)

    def _send(self, connection: _ActiveConnection, call: Call) -> None:
        if call.is_held:
            return
        try:
            connection.credits.send(call)
        except OSError:
            self._drop_connection(connection)

    def _withdraw(self, call: Call) -> None:
        if (connection := self._connection) is not None:
            try:
                connection.credits.withdraw(call)
            except OSError:
                self._drop_connection(connection)

    def _drop_connection(self, connection: _ActiveConnection) -> None:
        """Drop a lost connection. Outstanding calls wait for the next one."""
        if self._connection is not connection:
            return
        self._connection = None
        self._poller.set_daemon(None, self._group)
        self._calls.daemon_left(trio.current_time())
        trio.lowlevel.notify_closing(connection.socket)

    async def _serve(self, connection: Connection) -> None:
        """Resend outstanding requests, then deliver replies until the connection is lost."""
        outbox = _outbox_of(connection)
        active = _ActiveConnection(connection.socket, connection.reader, Credits(outbox))
        self._connection = active
        self._reply_cache.clear()
        self.connections += 1
        self.leaves_whiteouts = connection.welcome.leaves_whiteouts
        self.seed_of_hashes = connection.welcome.seed if connection.welcome.lists_hashes else None
        self.version = self.data_identities.version = connection.welcome.version
        self.measure_s = connection.welcome.measure_s
        self.takes_batches = connection.welcome.takes_batches
        if not self.takes_batches:  # it has been replaced by an older release, which would disconnect
            for call in [call for call in self._calls.unanswered() if type(call.request) is Batch]:
                self._calls.abandon(call, NamespaceRefusal(errno.EOPNOTSUPP, "the daemon does not support batches"))
        self._set_audit_policy(connection.welcome.audit)
        if not self._group:
            TRACER.welcomed(connection.welcome.tracing, self._session)
        if not TRACER.is_on:
            self._calls.strip_trace_contexts()
        self._poller.set_daemon(active.socket.fileno(), self._group)
        self._calls.daemon_connected()
        if self._hard_calls is not None:
            self._hard_calls.connected()
        with active.socket:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drain, active, outbox.run)
                for call in self._calls.unanswered():
                    self._send(active, call)
                for frame in connection.pushed:
                    self._deliver(frame)
                await self._receive(active)
                self._drop_connection(active)
                nursery.cancel_scope.cancel()

    async def _drain(self, connection: _ActiveConnection, run: Callable[[], Awaitable[None]]) -> None:
        try:
            await run()
        except* (OSError, trio.ClosedResourceError):
            self._drop_connection(connection)

    async def _receive(self, connection: _ActiveConnection) -> None:
        while True:
            try:
                await trio.lowlevel.wait_readable(connection.socket)
                if not self._receive_ready(connection):
                    return
            except BlockingIOError:
                continue
            except trio.ClosedResourceError:
                return  # another task has dropped the connection, and has logged any cause
            except (OSError, BadRequest) as error:
                log.warning("connection to %s lost: %s", self._path, error)
                return

    def _receive_ready(self, connection: _ActiveConnection) -> bool:
        """Read and deliver all available frames; return False at EOF. Raises BadRequest or OSError."""
        frames = size = 0
        while True:
            space = connection.reader.space()
            count = connection.socket.recv_into(space)
            if not count:
                return False
            for frame in connection.reader.received(count):
                connection.credits.answered(frame.correlation)
                self._deliver(frame)
                frames += 1
            size += count
            self._reply_cache.found_waiting(frames, size)
            if count < len(space):
                return True

    def _deliver(self, frame: Frame) -> None:
        message = decode_reply(frame.body)
        if isinstance(message, _PUSHES):
            self._pushed(message)
        elif (type(message) is Failed and self._is_retried(frame.correlation, message)) or (
            reply := self._accept(frame.correlation, message)
        ) is None:
            self.silence.record_reply()
        else:
            if type(reply) is CacheableFound:
                reply = self._reply_cache.keep(self._calls.question(frame.correlation), reply)
            self._complete(frame.correlation, reply, memoryview(frame.payload)[: frame.payload_length])

    def _is_retried(self, correlation: int, failure: Failed) -> bool:
        if (call := self.find(correlation)) is None:
            return False
        if failure.number == UNRECORDED:
            return self.announcer is not None and self.announcer.retry(call)
        return self._hard_calls is not None and self._hard_calls.postpone(call, failure, trio.current_time())

    def _set_audit_policy(self, policy: AuditPolicy | None) -> None:
        if self.announcer is not None and not self._group:
            self.announcer.set_policy(policy)

    def _accept(self, correlation: int, reply: Reply) -> Reply | None:  # noqa: ARG002
        """Return the reply to deliver, or None if a subclass has taken over the call."""
        return reply

    def _complete(self, correlation: int, reply: Reply, payload: memoryview) -> None:
        may_be_applied = (  # as when too few regions have confirmed it
            type(reply) is Failed
            and reply.code == Unreachable.code
            and isinstance(self._calls.question(correlation), Mutate | Store)
        )
        if not self._calls.complete(correlation, reply, payload) or may_be_applied:
            self.unknown_outcomes += 1
            self._observer.abandoned()

    def _pushed(self, push: Push) -> None:
        if isinstance(push, CacheInvalidated):
            self._reply_cache.clear()
        elif isinstance(push, Logged):
            self._calls.logged(push.request)
        elif isinstance(push, PartitionsChanged):
            self.has_partitions = True
        elif isinstance(push, AuditChanged):
            self._set_audit_policy(push.policy)
        else:
            if isinstance(push, VersionRaised):
                self.data_identities.version = push.version
            self._observer.pushed(push)

    async def expire(self) -> None:
        """Fail overdue calls periodically; one scan is cheaper than a timer per call."""
        await run_loop("call-expiry", self._fail_overdue)

    async def _fail_overdue(self) -> None:
        await trio.sleep(min(_EXPIRY_PERIOD_S, self.silence.grace))
        if self._refusal is not None:
            self._refuse_all(self._refusal)
        if self._hard_calls is not None:
            self._hard_calls.review(trio.current_time())
        for call in self._calls.overdue(trio.current_time()):
            self._abandon(call, Unreachable(f"timed out waiting for the daemon at {self._path}"))

    def _refuse_all(self, refusal: DwError) -> None:
        self._refusal = refusal
        for call in self._calls.unanswered():
            self._abandon(call, Fault(str(refusal)))

    def _abandon(self, call: Call, failure: DwError) -> None:
        self._calls.abandon(call, failure)
        if isinstance(call.request, Mutate | Store):
            self.unknown_outcomes += 1
            self._observer.abandoned()

    def _hello_state(self) -> HelloState:
        return HelloState(self._calls.next_request, self._observer.holding())


def _outbox_of(connection: Connection) -> SendQueue:
    if connection.upload_target is None:
        return SendQueue(connection.socket)
    return UploadingSendQueue(connection.socket, Uploader(connection.upload_target))


def _is_bulk(call: Call) -> bool:
    """Return whether the call has a segment payload, which other tasks must send before a reply can come."""
    return len(call.buffers) > 1


def _end_traced(context: Context, on_complete: Callable[[Call], None] | None, call: Call, *, is_own: bool) -> None:
    context.run(_trace_call, call)
    if is_own:
        failure = "" if call.failure is None else call.failure.code
        context.run(TRACER.end, "store", trio.current_time() - call.since, failure)
    if on_complete is not None:
        on_complete(call)


def _trace_call(call: Call) -> None:
    """Add a completed call to the current operation's trace, if there is one."""
    trace = TRACER.kept()
    if trace is not None:
        now = perf_counter()
        trace.called(call, now - (trio.current_time() - call.since), now)
