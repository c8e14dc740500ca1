"""The admin socket server, which authorizes callers by their Unix peer credentials.

The owner may delegate a call to a user, whose role then decides instead.

Calls on one connection are served sequentially. The number of connections, the size of a call and the time to send a
call or read a reply are all limited; exceeding a limit closes the connection. Read-only callers have their own
connection slots and a shared limit on their rate, so they cannot lock out privileged callers. A malformed stream closes
its connection and never stops the daemon.

A call that is blocked because the cluster cannot commit fails with the reason. A change keeps running in the background
after that, because it may already be in some node's log.
"""

import errno
import math
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, TypeAlias, TypeVar

import attrs
import msgspec
import trio

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.caller import CALLER
from dwd.model.credentials import Peer
from dwd.model.errors import (
    BadConfig,
    BadRequest,
    DwError,
    NamespaceRefusal,
    NotPermitted,
    Refusal,
    Unauthenticated,
    Unreachable,
)
from dwd.model.identity import Role
from dwd.model.invariants import invariant
from dwd.model.limits import CONNECTIONS_MAX
from dwd.model.request_id import REQUEST_ID
from dwd.model.validation import InvalidInput, Reason, excerpt
from dwd.monitoring.rejections import Rejections
from dwd.system.net.accept_loop import attend
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.system.runtime.stall_timeout import StallTimeout
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, AuditClass, Permission, Request, allows
from dwd.wire.admin.protocol import (
    CALL_BYTES_MAX,
    REPLY_BYTES_MAX,
    AdminReply,
    AnyCall,
    AuditRecord,
    DelegatedCall,
    Failed,
    Progress,
    ReplyTooLarge,
    Result,
    UnknownAdminCommand,
    decode_arguments,
    decode_call,
    encode_reply,
    failed,
    result,
)
from dwd.wire.admin.registry import COMMANDS_BY_NAME, STOP
from dwd.wire.admin.reports import Report
from dwd.wire.admin.request_checks import check_request
from dwd.wire.admin.users import USER_NAME
from dwd.wire.metrics_node import Boundary, Rejection

_REQUEST_ID_BYTES: Final = 6
IDLE_S_MAX: Final = 60.0  # from one reply to the end of the next call's frame; then drop the connection
SEND_S_MAX: Final = 10.0  # drop the connection of a caller that does not read
PROGRESS_S: Final = 0.2  # minimum interval between progress updates; those in between are dropped
LEFT_MAX: Final = 64  # changes still running after their callers got an error; further ones are cancelled
HEARTBEAT_S: Final = 5.0  # resend the last progress as a keepalive
OBSERVERS_MAX: Final = 64  # connections of read-only callers; CONNECTIONS_MAX applies to the others
OBSERVER_CALLS_PER_S: Final = 100  # for all read-only callers together; further calls wait
_BURST_S: Final = 2.0
_ROOT_UID: Final = 0
_REJECTIONS: Final = {
    UnknownAdminCommand.code: Rejection.UNKNOWN,
    BadRequest.code: Rejection.INVALID_ARGUMENTS,
    Refusal.code: Rejection.INVALID_ARGUMENTS,
    BadConfig.code: Rejection.INVALID_ARGUMENTS,
    InvalidInput.code: Rejection.INVALID_ARGUMENTS,
    NotPermitted.code: Rejection.NOT_PERMITTED,
    Unauthenticated.code: Rejection.UNAUTHENTICATED,
}
_REASONS: Final = {Reason.NUL: Rejection.NUL, Reason.TOO_LONG: Rejection.TOO_LONG}

ShowProgress: TypeAlias = Callable[[Progress], None]
# Runs a call on another daemon and passes on its progress, or returns None to have it run here.
Forward: TypeAlias = Callable[[AnyCall, Callable[[Progress], Awaitable[object]]], Awaitable[Result | Failed | None]]
RequestT = TypeVar("RequestT", bound=Request)
ReportT = TypeVar("ReportT", bound=Report)


@attrs.frozen
class BoundAdminCommand:
    """An admin command bound to its handler. Created by bind(), which checks that the types match."""

    definition: AnyAdminCommand
    perform: Callable[[msgspec.Raw, ShowProgress], Awaitable[Report]]


def bind(
    command: AdminCommand[RequestT, ReportT], handler: Callable[[RequestT, ShowProgress], Awaitable[ReportT] | ReportT]
) -> BoundAdminCommand:
    """Bind an admin command to its handler.

    The handler may be a coroutine function, and may raise a Refusal or Fault. It reports progress by calling its second
    argument.
    """

    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        report = handler(decode_arguments(command, arguments), show)
        return await report if isinstance(report, Awaitable) else report

    return BoundAdminCommand(command, perform)


def with_flush(command: BoundAdminCommand, flush: Callable[[], Awaitable[object]]) -> BoundAdminCommand:
    """Repeat a command once after `flush` if its path does not exist: a mount may have yet to send its creation."""

    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        try:
            return await command.perform(arguments, show)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENOENT:
                raise
        await flush()
        return await command.perform(arguments, show)

    return BoundAdminCommand(command.definition, perform)


def with_commands(
    commands: Iterable[BoundAdminCommand], otherwise: Callable[[str, bytes], Awaitable[bytes]]
) -> Callable[[str, bytes], Awaitable[bytes]]:
    """Extend the handler for the calls of other nodes with commands that any node serves."""
    served = {command.definition.name: command for command in commands}

    async def handle(command: str, arguments: bytes) -> bytes:
        if command not in served:
            return await otherwise(command, arguments)
        return bytes(result(await served[command].perform(msgspec.Raw(arguments), lambda _: None)).report)

    return handle


class CommandObserver(Protocol):
    """A recorder of admin commands (dwd.security.audit.activity)."""

    def command(self, record: AuditRecord, request: Request | None) -> None:
        """Note the outcome of a call. `request` is None if its arguments are not available."""

    async def flush(self) -> None:
        """Wait briefly until the calls so far are recorded durably."""


@attrs.define(eq=False)
class _LatestProgress:
    """The most recent progress of a call. A new update replaces one that has not been sent yet."""

    _progress: Progress = attrs.field(factory=lambda: Progress(0, 0, "", ""))
    _updated: trio.Event = attrs.field(factory=trio.Event)
    _ended: trio.Event = attrs.field(factory=trio.Event)

    def show(self, progress: Progress) -> None:
        self._progress = progress
        self._updated.set()

    def shown(self) -> Progress:
        return self._progress

    def end(self) -> None:
        self._ended.set()
        self._updated.set()

    async def next(self) -> Progress | None:
        """Wait for a progress update or the heartbeat interval. Return None once the call has ended."""
        with trio.move_on_after(PROGRESS_S):
            await self._ended.wait()
        with trio.move_on_after(HEARTBEAT_S):
            await self._updated.wait()
        if self._ended.is_set():
            return None
        self._updated = trio.Event()
        return self._progress


@attrs.define(eq=False)
class _Caller:
    """One admin connection: its framed stream and the peer's credentials."""

    peer: Peer
    permission: Permission
    changes: trio.Nursery  # runs changes, which may outlive the call that started them
    slot: ConnectionSlot
    _stream: trio.SocketStream
    _reader: FrameReader = attrs.field(factory=lambda: FrameReader(body_max=CALL_BYTES_MAX, payload_max=0))
    _waiting: list[Frame] = attrs.field(factory=list)
    is_slow: bool = False  # it began a call without finishing it, or did not read a reply

    async def receive(self) -> Frame | None:
        """Return the next call's frame, or None if the connection is closed or idle for too long.

        Raises:
            BadRequest: the data received is not a valid frame.
        """
        count = 0
        with trio.move_on_after(IDLE_S_MAX):
            while not self._waiting:
                space = self._reader.space()
                try:
                    count = await self._stream.socket.recv_into(space)
                except ConnectionError:
                    return None
                if count == 0:
                    return None
                self._waiting.extend(self._reader.received(count))
            return self._waiting.pop(0)
        self.is_slow = count > 0
        return None

    async def send(self, correlation: int, reply: AdminReply) -> bool:
        """Send a reply. Return False if the caller has disconnected or does not read it."""
        body = encode_reply(reply)
        if len(body) > REPLY_BYTES_MAX:
            error = ReplyTooLarge(f"the reply is {len(body)} bytes, which exceeds the frame limit of {REPLY_BYTES_MAX}")
            body = encode_reply(failed(error))
        try:
            with trio.fail_after(SEND_S_MAX):
                await self._stream.send_all(encode_header(correlation, len(body), 0) + body)
        except (trio.BrokenResourceError, trio.TooSlowError) as error:
            self.is_slow = isinstance(error, trio.TooSlowError)
            return False
        return True

    async def wait_hung_up(self) -> bool:
        """Return True when the caller disconnects, or False once it sends more data, which hides a disconnect."""
        if self._waiting:
            return False
        try:
            return await self._stream.socket.recv(1, trio.socket.MSG_PEEK) == b""
        except ConnectionError:
            return True


class AdminGateway:
    """The server for a given set of admin commands."""

    def __init__(  # noqa: PLR0913 - keyword-only dependencies
        self,
        served: Iterable[BoundAdminCommand],
        *,
        owner_uid: int,
        peer_of: Callable[[trio.SocketStream], Peer],
        audit: Callable[[AuditRecord], None],
        wall_clock_ns: Callable[[], int],
        stall_timeout: StallTimeout,
        role_of: Callable[[str], Awaitable[Role | None]] | None = None,
        rejections: Rejections | None = None,
        observers: Sequence[CommandObserver],
        guards: Sequence[Callable[[AnyAdminCommand], None]],
        forward: Forward | None = None,
    ) -> None:
        """Initialize the server. Without `role_of`, every delegated call is refused."""
        self._role_of = role_of
        self._observers = observers
        self._guards = guards
        self._forward = forward
        self._rejections = rejections or Rejections()
        self._served = {command.definition.name: command for command in served}
        self._owner_uid = owner_uid
        self._peer_of = peer_of
        self._audit = audit
        self._wall_clock_ns = wall_clock_ns
        self._stall_timeout = stall_timeout
        self._slots = {
            Permission.OWN: ConnectionSlots(CONNECTIONS_MAX),
            Permission.OBSERVE: ConnectionSlots(OBSERVERS_MAX),
        }
        self._detached_changes = 0
        self._next_observer_time = -math.inf

    async def run(self, listener: trio.SocketListener) -> None:
        """Serve until cancelled. Closes the listener."""
        async with listener, trio.open_nursery() as changes:

            async def serve(stream: trio.SocketStream, slot: ConnectionSlot) -> None:
                peer = self._peer_of(stream)
                caller = _Caller(peer, self._permission(peer), changes, slot, stream)
                try:
                    async with stream:
                        await self._serve_caller(caller)
                except BadRequest:  # not our protocol, so the peer could not read a reply
                    self._reject(peer, Rejection.MALFORMED)
                if caller.is_slow:
                    self._reject(peer, Rejection.SLOW_CLIENT)

            await attend(listener, serve, lambda stream: self._slots[self._permission(self._peer_of(stream))])

    def _permission(self, peer: Peer) -> Permission:
        """Return the peer's permission. The socket's file mode decides which users can connect at all."""
        return Permission.OWN if peer.uid in {_ROOT_UID, self._owner_uid} else Permission.OBSERVE

    def _reject(self, peer: Peer, reason: Rejection, description: str = "an admin call") -> None:
        self._rejections.note(Boundary.ADMIN, reason, f"{description} from uid {peer.uid} pid {peer.pid}")

    async def _throttle_observer(self) -> None:
        now = trio.current_time()
        self._next_observer_time = max(self._next_observer_time, now - _BURST_S) + 1 / OBSERVER_CALLS_PER_S
        if self._next_observer_time > now:
            await trio.sleep_until(self._next_observer_time)

    async def _serve_caller(self, caller: _Caller) -> None:
        while (frame := await caller.receive()) is not None and caller.slot.hold():
            if caller.permission is not Permission.OWN:
                await self._throttle_observer()
            try:
                call = decode_call(frame.body)
            except BadRequest as error:  # a client of another version: report the error, then disconnect
                self._reject(caller.peer, Rejection.MALFORMED)
                await caller.send(frame.correlation, failed(error))
                return
            if not await self._handle_call(caller, frame.correlation, call):
                return
            caller.slot.mark_idle()

    async def _handle_call(self, caller: _Caller, correlation: int, call: AnyCall) -> bool:
        """Execute a call and send its reply. Return False if the connection should be closed."""
        REQUEST_ID.set(secrets.token_hex(_REQUEST_ID_BYTES))
        outcome = "interrupted"  # recorded if the daemon stops before the call ends
        served = self._served.get(call.command)
        reason = None
        try:
            reply = await self._perform(caller, correlation, call, served)
            outcome = _outcome(reply)
        except InvalidInput as error:
            reply, outcome, reason = failed(error), error.code, _REASONS.get(error.reason)
        finally:
            record = self._record(caller.peer, call, served, outcome)
            self._publish(record, call, served)
            if outcome in _REJECTIONS:
                by = f" by user {record.user}" if record.user else ""
                self._reject(caller.peer, reason or _REJECTIONS[outcome], f"admin call `{record.command}`{by}")
            REQUEST_ID.set("")
        if record.audit in {AuditClass.CHANGE, AuditClass.DESTRUCTIVE} and record.command != STOP.name:
            for observer in self._observers:
                await observer.flush()
        return reply is not None and await caller.send(correlation, reply)

    def _publish(self, record: AuditRecord, call: AnyCall, served: BoundAdminCommand | None) -> None:
        self._audit(record)
        request = None
        if self._observers and served is not None and record.audit is not AuditClass.NONE:
            with suppress(BadRequest):  # the outcome already says that the arguments are invalid
                request = decode_arguments(served.definition, call.arguments)
        for observer in self._observers:
            observer.command(record, request)

    def _record(self, peer: Peer, call: AnyCall, served: BoundAdminCommand | None, outcome: str) -> AuditRecord:
        known = COMMANDS_BY_NAME.get(call.command) if served is None else served.definition
        name = "unknown" if known is None else known.name  # never log text supplied by the caller
        audit_class = COMMANDS_BY_NAME["status"].audit if known is None else known.audit
        user = ""
        if isinstance(call, DelegatedCall) and self._permission(peer) is Permission.OWN:
            user = call.user if USER_NAME.fullmatch(call.user) else "(invalid)"
        return AuditRecord(self._wall_clock_ns(), peer.uid, peer.pid, name, audit_class, outcome, user)

    async def _authorize(self, caller: _Caller, call: AnyCall, command: AnyAdminCommand) -> None:
        """Raise NotPermitted unless the call may run, or another DwError if the user's role cannot be read."""
        if not isinstance(call, DelegatedCall):
            if caller.permission < command.permission:
                raise _not_permitted(command, caller)
            return
        if caller.permission is not Permission.OWN or self._role_of is None:
            raise NotPermitted(f"user {caller.peer.uid} cannot run commands on behalf of another user")
        role = await self._stall_timeout.perform(partial(self._role_of, call.user), lambda: None)
        if role is None:
            raise NotPermitted(f"no user is named {call.user[:64]!r}")
        if not allows(role, command):
            raise NotPermitted(f"user {call.user!r} has the role '{role}', which cannot run {command.name}")

    async def _perform(
        self, caller: _Caller, correlation: int, call: AnyCall, served: BoundAdminCommand | None
    ) -> Result | Failed | None:
        """Execute a call and return its reply, or None if the caller disconnected. Raises InvalidInput."""
        forward = self._forward if caller.permission is Permission.OWN else None
        if forward is not None and (reply := await forward(call, partial(caller.send, correlation))) is not None:
            return reply
        if served is None:
            return failed(UnknownAdminCommand(f"this daemon does not support the command {excerpt(call.command)}"))
        try:
            await self._authorize(caller, call, served.definition)
            for guard in self._guards:
                guard(served.definition)
            request = decode_arguments(served.definition, call.arguments)
        except DwError as error:
            return failed(error)
        check_request(request)
        CALLER.set(call.user if isinstance(call, DelegatedCall) else f"uid:{caller.peer.uid}")
        if served.definition.streams:
            return await self._stream(caller, correlation, served, call.arguments)
        if served.definition.audit in {AuditClass.CHANGE, AuditClass.DESTRUCTIVE}:
            return await self._change(caller, call, served)
        return await self._perform_with_stall_timeout(served, call.arguments, _LatestProgress())

    async def _perform_with_stall_timeout(
        self, served: BoundAdminCommand, arguments: msgspec.Raw, latest: _LatestProgress
    ) -> Result | Failed:
        """Execute a call, cancelling it if the cluster cannot make progress."""
        try:
            return await self._stall_timeout.perform(lambda: _outcome_of(served, arguments, latest.show), latest.shown)
        except Unreachable as failure:
            return failed(_stalled_error(served.definition, str(failure)))

    async def _change(self, caller: _Caller, call: AnyCall, served: BoundAdminCommand) -> Result | Failed:
        """Execute a change that keeps running if the wait is abandoned. Its late outcome is audited too."""
        done, scope = trio.Event(), trio.CancelScope()
        outcomes: list[Result | Failed] = []
        stall_reason = ""

        async def perform() -> None:
            with scope:
                outcomes.append(await _outcome_of(served, call.arguments, lambda _: None))
            done.set()
            if stall_reason:
                self._detached_changes -= 1
                outcome = _outcome(outcomes[0]) if outcomes else "interrupted"
                self._publish(self._record(caller.peer, call, served, outcome), call, served)

        caller.changes.start_soon(perform)
        stall_reason = await self._stall_timeout.until(done, lambda: None)
        if not stall_reason:
            return outcomes[0]
        self._detached_changes += 1
        if self._detached_changes > LEFT_MAX:
            scope.cancel()
        return failed(_stalled_error(served.definition, stall_reason))

    async def _stream(
        self, caller: _Caller, correlation: int, served: BoundAdminCommand, arguments: msgspec.Raw
    ) -> Result | Failed | None:
        """Execute a long-running call, streaming its progress. Cancel it if the caller disconnects."""
        latest = _LatestProgress()
        reply: Result | Failed | None = None
        async with trio.open_nursery() as nursery:

            async def send_progress() -> None:
                while (progress := await latest.next()) is not None:
                    if not await caller.send(correlation, progress):
                        nursery.cancel_scope.cancel()

            async def watch() -> None:
                if await caller.wait_hung_up():
                    nursery.cancel_scope.cancel()

            async with trio.open_nursery() as sending:
                sending.start_soon(send_progress)
                nursery.start_soon(watch)
                reply = await self._perform_with_stall_timeout(served, arguments, latest)
                latest.end()  # cancelling the sender instead could leave a partial frame on the wire
            nursery.cancel_scope.cancel()
        return reply


async def _outcome_of(served: BoundAdminCommand, arguments: msgspec.Raw, show: ShowProgress) -> Result | Failed:
    try:
        report = await served.perform(arguments, show)
    except DwError as error:
        return failed(error)
    invariant(isinstance(report, served.definition.report), "V4", served.definition.name)
    return result(report)


def _stalled_error(command: AnyAdminCommand, reason: str) -> Unreachable:
    caveat = "" if command.audit in {AuditClass.NONE, AuditClass.READ} else "; the change may still take effect later"
    return Unreachable(f"{command.name} cannot complete: {reason}{caveat}")


def _outcome(reply: Result | Failed | None) -> str:
    if reply is None:
        return "hung-up"
    return reply.code if isinstance(reply, Failed) else "ok"


def _not_permitted(command: AnyAdminCommand, caller: _Caller) -> NotPermitted:
    return NotPermitted(
        f"user {caller.peer.uid} has permission '{caller.permission.name.lower()}'; {command.name} requires "
        f"'{command.permission.name.lower()}'"
    )
