"""The daemon client: one persistent connection, with call timeouts and resending after a reconnect.

A call is registered, sent, and parked until its reply or its deadline. If the connection is lost, `Client.run`
reconnects (starting the embedded daemon if nothing is listening), sends `Hello` with the same session, and resends all
outstanding requests in order. The daemon's stored outcomes ensure that each mutation is applied once. The layers above
this module never see frames.

A `patient` call has no deadline and waits for as long as the daemon is offline. Background stores use this; their data
stays readable in the meantime.
"""

import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import Final, Protocol, TypeAlias

import attrs
import trio

from dwd.codec.frame import Frame, FrameReader
from dwd.host.unix_socket import peer_of
from dwd.model.errors import BadRequest, DwError, Fault, Unreachable
from dwd.model.ids import InodeNumber, RequestNumber
from dwd.statemachine.schema.commands import FileData
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.messages import (
    Barrier,
    CacheableFound,
    CacheInvalidated,
    Changed,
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
    Store,
    Stored,
    VersionRaised,
    Welcome,
    decode_answer,
)
from dwfs.cache.replies import ReplyCache
from dwfs.cache.spin_policy import SpinPolicy
from dwfs.client.calls import Call, Calls
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions, Connection, Connector, HelloState
from dwfs.client.replies import ANEW_MAX, expect, is_to_be_asked_anew
from dwfs.client.send_queue import SendQueue
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.tracing import KEPT, TRACER
from dwfs.client.waits import Interrupted, Wait

_EXPIRY_PERIOD_S: Final = 0.25
_STORE_PATIENCE: Final = 4  # 8 ms, which covers a cluster's commit; only while no other task waits for a reply
_PUSHES: Final = (
    Recall,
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


@attrs.frozen(eq=False)
class _ActiveConnection:
    """A connection on which requests may be sent."""

    socket: socket.socket
    reader: FrameReader
    outbox: SendQueue


class Client:
    """The mount's client for the daemon protocol."""

    def __init__(self, options: ClientOptions, observer: Observer, watch: FdPoller) -> None:
        self._path = options.address
        self._is_remote = options.remote is not None
        self._refusal: DwError | None = None  # why the daemon refuses this mount; calls then fail promptly
        self._observer = observer
        self._watch = watch
        self._answers = SpinPolicy()
        self._stores = SpinPolicy(patience=_STORE_PATIENCE)
        self._lasting = ReplyCache()
        self.silence = TimeoutPolicy(options.timeout)  # timeout policy
        self._calls = Calls(self.silence, is_root=not options.group)
        self._connector = Connector(options, self._greeting)
        self._session = options.session
        self._group = options.group
        self._line: _ActiveConnection | None = None
        self.has_partitions = False
        self.connections = 0  # connections made so far
        self.leaves_whiteouts = False  # whether the daemon supports whiteouts
        self.seed_of_hashes: int | None = None  # None unless the daemon supports ReadHashes
        self.measure_s = 0.0  # how often the daemon wants this mount's metrics

    @property
    def daemon(self) -> int:
        """The daemon's pid, or 0 if it is disconnected, remote or in another pid namespace."""
        return 0 if self._line is None or self._is_remote else peer_of(self._line.socket).pid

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
            connection = await self._connector.connect()
            self._observer.welcomed(connection.welcome)
            task_status.started(connection.welcome)
            await self._serve(connection)
            await self._reconnect_on()

    async def _reconnect_on(self) -> None:
        while True:
            connection = await self._connector.reconnect(self._refuse_all)
            self._refusal = None
            self._observer.welcomed(connection.welcome)
            await self._serve(connection)

    # The next four methods are overridden by dwfs.client.routing, for a volume with several groups.

    def serving(self, number: InodeNumber) -> "Client":  # noqa: ARG002
        """Return the client of an inode's group."""
        return self

    def of_group(self, group: int) -> "Client":  # noqa: ARG002
        """Return the client of a group."""
        return self

    def all_groups(self) -> "Sequence[Client]":
        """Return the clients of the groups in which this mount has a session."""
        return (self,)

    async def barrier(self, number: InodeNumber) -> None:  # noqa: ARG002
        """Make the acknowledged changes in an inode's group durable. Raises the same as `call`."""
        await self.call(Barrier())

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
        if self._line is not None:
            self._send(self._line, call)

    def waits(self) -> Iterable[Wait]:
        """Yield an interruptible `Wait` for each call that has a waiting task."""
        for call in self._calls.unanswered():
            if call.task is not None:
                failure = Interrupted(f"interrupted while waiting for the daemon at {self._path}")
                yield Wait(call.task, call.since, partial(self._give_up, call, failure), type(call.request).__name__)

    async def call(
        self, request: Request, payload: Sequence[bytes | memoryview] = (), *, patient: bool = False
    ) -> Reply:
        """Send a request and wait for the reply.

        Raises:
            Refusal: the daemon refused the request.
            Unreachable: no reply arrived before the timeout.
            Interrupted: the requesting process has a pending signal.
            DaemonFault: the daemon reported a fault.
        """
        lasting = self._lasting.recall(request)
        if lasting is not None and self._is_up_to_date():
            return lasting
        return (await self._perform(request, payload, patient=patient)).result()

    def _is_up_to_date(self) -> bool:
        """Return whether no call is outstanding and the socket has no unread input, including EOF."""
        return self._line is not None and not len(self._calls) and not self._watch.look().daemon

    async def read(self, number: InodeNumber, offset: int, length: int) -> memoryview:
        """Read a range of a file; the result is short only at end of file. Raises the same as `call`."""
        call = await self._perform(Read(number, offset, length), (), patient=False)
        call.result()
        return call.payload

    async def mutate(self, operation: NamespaceOperation) -> Done:
        """Apply a namespace mutation, retrying if its realm is frozen. Raises the same as `call`."""
        tries = 0
        while True:
            request = Mutate(self._calls.number(), self._calls.answered(), operation)
            try:
                return expect((await self._perform(request, (), patient=False)).result(), Changed).done
            except DwError as error:
                tries += 1
                if tries > ANEW_MAX or not is_to_be_asked_anew(error):
                    raise

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected to a daemon."""
        return self._line is not None

    def tell(
        self, operation: NamespaceOperation, stamp: int, heard: Callable[[Call], None], *, at_once: bool = False
    ) -> None:
        """Send a mutation after all earlier requests, without waiting for the reply.

        `heard` is called on completion, however long the daemon is offline. Callbacks run in the order of the
        mutations. Unless `at_once` is set, it may wait briefly for others to be sent with.
        """
        request = Mutate(self._calls.number(), self._calls.answered(), operation, stamp)
        call = self._calls.add(request, (), patient=True)
        call.when_over(heard)
        if self._line is not None and at_once:
            self._send(self._line, call)
        elif self._line is not None:
            try:
                self._line.outbox.gather(call.buffers[0])
            except OSError:
                self._lose(self._line)

    def send_told(self) -> None:
        """Send the mutations that `tell` is holding back, because a task is about to wait for their replies."""
        if self._line is not None:
            try:
                self._line.outbox.send(())
            except OSError:
                self._lose(self._line)

    async def store(
        self,
        files: tuple[FileData, ...],
        payload: Sequence[bytes | memoryview],
        *,
        durable: bool,
        logged: EarlyAckCallback = None,
    ) -> Stored:
        """Store file data, with no timeout. Raises the same as `call`, except `Unreachable`."""
        request = Store(self._calls.number(logged), self._calls.answered(), files, durable)
        is_own = TRACER.is_on and KEPT.get() is None  # a background store is traced as its own operation
        if is_own:
            TRACER.begin()
        began, failure = perf_counter(), ""
        try:
            return expect((await self._perform(request, payload, patient=True)).result(), Stored)
        except DwError as error:
            failure = error.code
            raise
        finally:
            if is_own:
                TRACER.end("store", perf_counter() - began, failure)

    async def append(self, file: FileData, payload: Sequence[bytes], *, durable: bool) -> Stored:
        """Store data at the end of a file. Raises the same as `call`."""
        request = Store(self._calls.number(), self._calls.answered(), (file,), durable, append=True)
        return expect((await self._perform(request, payload, patient=False)).result(), Stored)

    def begin_store(self, files: tuple[FileData, ...], *, durable: bool, logged: EarlyAckCallback = None) -> Call:
        """Send a small inline store and poll briefly for the reply, without yielding.

        If no reply has arrived, the caller must wait in `stored`, because nothing else keeps the data.
        """
        call = self._begin(Store(self._calls.number(logged), self._calls.answered(), files, durable), patient=True)
        if self._poll_for(call, self._answers if self._calls.parked else self._stores):
            _keep(call)
        return call

    async def stored(self, call: Call) -> Stored:
        """Wait, with no timeout, for the result of `begin_store`. Raises the same as `store`."""
        if not call.is_over:
            await self._wait_parked(call)
            self._stores.came_after(trio.current_time() - call.since)
            _keep(call)
        return expect(call.result(), Stored)

    def ask(self, request: Request) -> Call:
        """Send a request without waiting. The caller may pass the call to `answer_to` or discard it."""
        return self._begin(request, patient=False)

    async def answer_to(self, call: Call) -> Reply:
        """Wait for the reply to a call made with `ask`. Raises the same as `call`."""
        if not call.is_over and not self.answer_comes(call):
            await self._wait_parked(call)
        return call.result()

    def _begin(self, request: Request, *, patient: bool) -> Call:
        kept = TRACER.kept()
        active = None if kept is None else kept.active
        context = b"" if active is None else TRACER.context(active, self._calls.next_correlation)
        call = self._calls.add(request, (), patient=patient, context=context)
        if self._line is not None:
            self._send(self._line, call)
        return call

    async def _perform(self, request: Request, payload: Sequence[bytes | memoryview], *, patient: bool) -> Call:
        kept = TRACER.kept()
        if kept is None:
            return await self._exchange(self._calls.add(request, payload, patient=patient))
        context = b"" if kept.active is None else TRACER.context(kept.active, self._calls.next_correlation)
        call = self._calls.add(request, payload, patient=patient, context=context)
        began = perf_counter()
        try:
            await self._exchange(call)
        finally:
            kept.called(call, began, perf_counter())
        return call

    async def _exchange(self, call: Call) -> Call:
        if self._line is not None:
            self._send(self._line, call)
            if not _is_bulk(call) and self._poll_for(call, self._answers):
                return call
        await self._wait_parked(call)
        return call

    async def _wait_parked(self, call: Call) -> None:
        await self._calls.wait(call)
        self._answers.came_after(trio.current_time() - call.since)

    def answer_comes(self, call: Call) -> bool:
        """Poll for a reply without yielding, until other work is ready; return whether it arrived."""
        return self._poll_for(call, self._answers)

    def _poll_for(self, call: Call, policy: SpinPolicy) -> bool:
        words = self._calls.early_words
        while call.reply is None and self._line is not None and words == self._calls.early_words:
            ready = self._watch.wait(policy)
            if not ready.daemon or not self._take_in(self._line):
                break
        return call.reply is not None

    def _take_in(self, line: _ActiveConnection) -> bool:
        """Deliver pending input; return False if the connection has closed, as the receive task will also see."""
        try:
            return self._receive_ready(line)
        except BlockingIOError:
            return not self._watch.has_several_daemons  # the input may be on another connection
        except (OSError, BadRequest) as error:
            log.warning("connection to %s lost: %s", self._path, error)
            self._lose(line)
            return False

    def _send(self, line: _ActiveConnection, call: Call) -> None:
        try:
            line.outbox.send(call.buffers)
        except OSError:
            self._lose(line)

    def _lose(self, line: _ActiveConnection) -> None:
        """Drop a lost connection. Outstanding calls wait for the next one."""
        if self._line is not line:
            return
        self._line = None
        self._watch.set_daemon(None, self._group)
        self._calls.daemon_left(trio.current_time())
        trio.lowlevel.notify_closing(line.socket)

    async def _serve(self, connection: Connection) -> None:
        """Resend outstanding requests, then deliver replies until the connection is lost."""
        line = _ActiveConnection(connection.socket, connection.reader, SendQueue(connection.socket))
        self._line = line
        self._lasting.clear()
        self.connections += 1
        self.leaves_whiteouts = connection.welcome.leaves_whiteouts
        self.seed_of_hashes = connection.welcome.seed if connection.welcome.tells_hashes else None
        self.measure_s = connection.welcome.measure_s
        if not self._group:
            TRACER.welcomed(connection.welcome.tracing, self._session)
        if not TRACER.is_on:
            self._calls.say_plainly()
        self._watch.set_daemon(line.socket.fileno(), self._group)
        self._calls.daemon_came()
        with line.socket:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drain, line, line.outbox.run)
                nursery.start_soon(self._drain, line, line.outbox.run_gathering)
                for call in self._calls.unanswered():
                    self._send(line, call)
                for frame in connection.pushed:
                    self._deliver(frame)
                await self._receive(line)
                self._lose(line)
                nursery.cancel_scope.cancel()

    async def _drain(self, line: _ActiveConnection, run: Callable[[], Awaitable[None]]) -> None:
        try:
            await run()
        except (OSError, trio.ClosedResourceError):
            self._lose(line)

    async def _receive(self, line: _ActiveConnection) -> None:
        while True:
            try:
                await trio.lowlevel.wait_readable(line.socket)
                if not self._receive_ready(line):
                    return
            except BlockingIOError:
                continue
            except trio.ClosedResourceError:
                return  # another task has dropped the connection, and has logged any cause
            except (OSError, BadRequest) as error:
                log.warning("connection to %s lost: %s", self._path, error)
                return

    def _receive_ready(self, line: _ActiveConnection) -> bool:
        """Read and deliver all available frames; return False at EOF. Raises BadRequest or OSError."""
        frames = size = 0
        while True:
            space = line.reader.space()
            count = line.socket.recv_into(space)
            if not count:
                return False
            for frame in line.reader.received(count):
                self._deliver(frame)
                frames += 1
            size += count
            self._lasting.found_waiting(frames, size)
            if count < len(space):
                return True

    def _deliver(self, frame: Frame) -> None:
        answer = decode_answer(frame.body)
        if isinstance(answer, _PUSHES):
            self._pushed(answer)
        elif (reply := self._accept(frame.correlation, answer)) is None:
            self.silence.answered()
        else:
            if type(reply) is CacheableFound:
                reply = self._lasting.keep(self._calls.question(frame.correlation), reply)
            self._complete(frame.correlation, reply, memoryview(frame.payload)[: frame.payload_length])

    def _accept(self, correlation: int, reply: Reply) -> Reply | None:  # noqa: ARG002
        """Return the reply to deliver, or None if a subclass has taken over the call."""
        return reply

    def _complete(self, correlation: int, reply: Reply, payload: memoryview) -> None:
        if not self._calls.answer(correlation, reply, payload):
            self._observer.abandoned()

    def _pushed(self, push: Push) -> None:
        if isinstance(push, CacheInvalidated):
            self._lasting.clear()
        elif isinstance(push, Logged):
            self._calls.logged(push.request)
        elif isinstance(push, PartitionsChanged):
            self.has_partitions = True
        else:
            self._observer.pushed(push)

    async def expire(self) -> None:
        """Fail overdue calls periodically; one scan is cheaper than a timer per call."""
        while True:
            await trio.sleep(min(_EXPIRY_PERIOD_S, self.silence.grace))
            if self._refusal is not None:
                self._refuse_all(self._refusal)
            for call in self._calls.overdue(trio.current_time()):
                self._give_up(call, Unreachable(f"timed out waiting for the daemon at {self._path}"))

    def _refuse_all(self, refusal: DwError) -> None:
        self._refusal = refusal
        for call in self._calls.unanswered():
            self._give_up(call, Fault(str(refusal)))

    def _give_up(self, call: Call, failure: DwError) -> None:
        self._calls.give_up(call, failure)
        if isinstance(call.request, Mutate | Store):
            self._observer.abandoned()

    def _greeting(self) -> HelloState:
        return HelloState(self._calls.next_request, self._observer.holding())


def _is_bulk(call: Call) -> bool:
    """Return whether the call has a segment payload, which other tasks must send before a reply can come."""
    return len(call.buffers) > 1


def _keep(call: Call) -> None:
    """Add a completed call to the current operation's trace, if there is one."""
    kept = TRACER.kept()
    if kept is not None:
        now = perf_counter()
        kept.called(call, now - (trio.current_time() - call.since), now)
