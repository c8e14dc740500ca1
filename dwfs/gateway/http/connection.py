"""One HTTP/1.1 connection: anycorn's protocol implementation, driven with timeouts in both directions.

anycorn's own connection loop cannot time out a client that stops reading, answers `Expect: 100-continue` before the
request is authorized, and closes idle connections the moment it shuts down. This module replaces that loop.
"""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final, cast

import anycorn.protocol.http_stream
import attrs
import h11
import trio
from anycorn import typing as asgi
from anycorn.config import Config
from anycorn.events import Closed, Event, RawData, Updated
from anycorn.protocol.h11 import H11Protocol
from anycorn.worker_context import WorkerContext
from starlette.types import ASGIApp, Message, Scope, Send

from dwd.model.units import KIB
from dwd.model.validation import InvalidInput, Reason
from dwfs.gateway.metrics import GatewayMetrics

HEADER_BYTES_MAX: Final = 64 * KIB
BYTES_PER_S_MIN: Final = 1 * KIB  # averaged over the client timeout
KEEP_ALIVE_S: Final = 75.0  # longer than the idle timeout of most clients and proxies
HEADER_S_MAX: Final = 10.0
_DRAIN_IDLE_S: Final = 1.0  # an active client sends its next request by then, and is told to reconnect
_LINGER_S: Final = 5.0
_RECEIVE_BYTES: Final = 512 * KIB
_QUEUED_BYTES_MAX: Final = 1024 * KIB
_SEND_BYTES: Final = 256 * KIB  # the unit in which a reader's progress is measured
_REASONS: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
_STREAM_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError)

log = logging.getLogger("dwfs.gateway")

# Names are bytes, but anycorn refuses a path that is not UTF-8. Paths stay encoded until validation decodes them.
anycorn.protocol.http_stream.decode_asgi_path = lambda raw_path: raw_path.decode("latin-1")  # type: ignore[attr-defined]


@attrs.define(eq=False)
class Service:
    """What the connections of one listener have in common."""

    api: str
    app: ASGIApp
    metrics: GatewayMetrics
    timeout_s: float
    is_secure: bool
    is_draining: bool = False
    config: Config = attrs.field(factory=Config)

    def __attrs_post_init__(self) -> None:
        self.config.errorlog = None
        self.config.include_server_header = False
        self.config.h11_max_incomplete_size = HEADER_BYTES_MAX
        self.config.keep_alive_max_requests = 1 << 62


class _Http1(H11Protocol):
    """HTTP/1.1 without protocol upgrades, in which the application decides when to send 100 Continue."""

    malformed: Callable[[], None]

    async def _check_protocol(self, event: h11.Request) -> None:
        """Do not switch to HTTP/2."""

    async def _create_stream(self, request: h11.Request) -> None:
        if any(name == b"upgrade" for name, _ in request.headers):
            headers = [(name, value) for name, value in request.headers if name != b"upgrade"]
            request = h11.Request(
                method=request.method, target=request.target, headers=headers, http_version=request.http_version
            )
        await super()._create_stream(request)

    async def _send_h11_event(self, event: asgi.H11SendableEvent) -> None:
        if isinstance(event, h11.Response):  # botocore misreads a status line that has no reason phrase
            object.__setattr__(event, "reason", _REASONS[event.status_code])
        if not isinstance(event, h11.InformationalResponse):
            await super()._send_h11_event(event)

    async def _send_error_response(self, status_code: int) -> None:
        self.malformed()
        await super()._send_error_response(status_code)

    async def request_body(self) -> None:
        """Send 100 Continue if the client is waiting for it."""
        if self.connection.they_are_waiting_for_100_continue:
            await super()._send_h11_event(h11.InformationalResponse(status_code=100, headers=[], reason=b"Continue"))

    @property
    def is_receiving(self) -> bool:
        """Whether the request has not been received completely."""
        return self.connection.their_state in {h11.SEND_BODY, h11.ERROR}


class _Inbox:
    """The received part of one request's body."""

    def __init__(self, protocol: _Http1, timeout_s: float) -> None:
        self._protocol = protocol
        self._timeout_s = self._allowance_s = timeout_s
        self._messages: deque[Message] = deque()
        self._bytes = 0
        self._changed = trio.lowlevel.ParkingLot()
        self._is_closed = False

    async def put(self, message: Message) -> None:
        """Queue a message, and wait while the queue is full."""
        if self._is_closed:
            return
        self._messages.append(message)
        self._bytes += len(message.get("body", b""))
        self._is_closed = message["type"] == "http.disconnect"
        self._changed.unpark_all()
        while self._bytes >= _QUEUED_BYTES_MAX and not self._is_closed:
            await self._changed.park()

    async def receive(self) -> Message:
        """Return the next message. Raises InvalidInput if the client sends too slowly."""
        if not self._messages:
            await self._protocol.request_body()
            began = trio.current_time()
            with trio.move_on_after(max(0.0, self._allowance_s)):
                while not (self._messages or self._is_closed):
                    await self._changed.park()
            self._allowance_s -= trio.current_time() - began
        if not self._messages:
            if self._is_closed:
                return {"type": "http.disconnect"}
            raise InvalidInput(Reason.SLOW_CLIENT, f"the body arrived at less than {BYTES_PER_S_MIN} bytes per second")
        message = self._messages.popleft()
        length = len(message.get("body", b""))
        self._bytes -= length
        self._allowance_s = min(self._timeout_s, self._allowance_s + length / BYTES_PER_S_MIN)
        self._changed.unpark_all()
        return message


class Connection:
    """The server side of one connection."""

    def __init__(self, service: Service, stream: trio.abc.Stream, client: tuple[str, int]) -> None:
        self.is_idle = True  # no request is being handled
        self._service = service
        self._stream = stream
        self._client = client
        self._has_partial_request = False
        self._is_broken = False
        self._reading = trio.CancelScope(deadline=trio.current_time() + min(HEADER_S_MAX, service.timeout_s))
        self._sending = trio.StrictFIFOLock()
        self._nursery: trio.Nursery | None = None
        self._received, self._sent = (service.metrics.bytes.labels(service.api, way) for way in ("in", "out"))
        tasks, state = cast("asgi.TaskGroup", self), asgi.ConnectionState({})
        context = cast("asgi.WorkerContext", WorkerContext(None))
        app = cast("asgi.AppWrapper", None)  # spawn_app ignores it
        self._protocol = _Http1(app, service.config, context, tasks, state, client, None, self._handle, None)
        self._protocol.malformed = lambda: self._reject(Reason.MALFORMED)

    async def run(self) -> None:
        """Serve requests until either side closes the connection."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            with self._reading:
                await self._read()
                return  # the client has sent everything, but may still read the response
            if self.is_idle and self._has_partial_request:
                self._reject(Reason.SLOW_CLIENT)
            await self._protocol.handle(Closed())
        if self._protocol.is_receiving and not self._is_broken:
            await self._linger()

    def drain(self) -> None:
        """Close the connection soon if it is idle."""
        if self.is_idle and not self._has_partial_request:
            self._reading.deadline = min(self._reading.deadline, trio.current_time() + _DRAIN_IDLE_S)

    def close(self) -> None:
        """Stop reading requests."""
        self._reading.cancel()

    async def spawn_app(self, _: object, __: object, scope: Scope, send: Send) -> Callable[[Message], Awaitable[None]]:
        """Start the application for a request, and return the function that delivers its body. Called by anycorn."""
        assert self._nursery is not None
        inbox = _Inbox(self._protocol, self._service.timeout_s)
        scope["scheme"] = "https" if self._service.is_secure else "http"
        self._nursery.start_soon(self._run_app, scope, inbox, send)
        return inbox.put

    async def _run_app(self, scope: Scope, inbox: _Inbox, send: Send) -> None:
        is_complete = False

        async def respond(message: Message) -> None:
            nonlocal is_complete
            if self._is_broken:
                raise ConnectionResetError
            if message["type"] != "http.response.start":
                is_complete = not message.get("more_body")
            elif self._service.is_draining or self._protocol.is_receiving:
                message["headers"] = [*message["headers"], (b"connection", b"close")]
            await send(message)

        await self._service.app(scope, inbox.receive, respond)
        if not is_complete:
            self.close()  # the only way to tell the client that the response is truncated

    async def _read(self) -> None:
        while True:
            try:
                data = await self._stream.receive_some(_RECEIVE_BYTES)
            except _STREAM_ERRORS:
                self._is_broken = True
                self.close()
                await trio.sleep_forever()
            if data and self.is_idle and not self._has_partial_request:
                self._has_partial_request = True
                self._reading.deadline = trio.current_time() + min(HEADER_S_MAX, self._service.timeout_s)
            self._received.inc(len(data))
            await self._protocol.handle(RawData(bytes(data)))
            if not data:
                return

    async def _handle(self, event: Event) -> None:
        if isinstance(event, RawData):
            await self._send(event.data)
        elif isinstance(event, Updated):
            self.is_idle, self._has_partial_request = event.idle, False
            idle_s = _DRAIN_IDLE_S if self._service.is_draining else KEEP_ALIVE_S
            self._reading.deadline = trio.current_time() + idle_s if event.idle else math.inf
        elif isinstance(event, Closed):
            self._has_partial_request = False
            self.close()
            await self._protocol.handle(event)

    async def _send(self, data: bytes) -> None:
        if not data or self._is_broken:
            return
        try:
            self._sending.acquire_nowait()
        except trio.WouldBlock:
            await self._sending.acquire()
        try:
            view = memoryview(data)
            with trio.fail_after(self._service.timeout_s) as scope:
                for start in range(0, len(view), _SEND_BYTES):
                    await self._stream.send_all(view[start : start + _SEND_BYTES])
                    scope.relative_deadline = self._service.timeout_s
            self._sent.inc(len(data))
        except (*_STREAM_ERRORS, trio.TooSlowError) as error:
            if isinstance(error, trio.TooSlowError):
                self._reject(Reason.SLOW_CLIENT)
            self._is_broken = True
            self.close()
        finally:
            self._sending.release()

    async def _linger(self) -> None:
        """Discard the rest of a refused request. Closing at once would reset the connection and lose the response."""
        with trio.move_on_after(_LINGER_S), suppress(*_STREAM_ERRORS):
            if isinstance(self._stream, trio.SocketStream):
                await self._stream.send_eof()
            while await self._stream.receive_some(_RECEIVE_BYTES):
                pass

    def _reject(self, reason: Reason) -> None:
        self._service.metrics.reject(self._service.api, reason, self._client[0])
