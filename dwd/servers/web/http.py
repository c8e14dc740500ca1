"""A minimal HTTP/1.1 server, based on h11, for a few small pages.

It accepts GET and HEAD, and POST without a body on explicitly listed paths. A request that exceeds the size or time
limits below closes its connection. A slow reader occupies only one of CONNECTIONS_MAX slots, and idle connections are
evicted for new ones (dwd.system.net.connection_slots). A streaming response waits for its reader, so nothing is
buffered for a slow one.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from http import HTTPStatus
from typing import Final, Protocol

import attrs
import h11
import trio

from dwd.model.errors import DwError, Fault, NotTrusted, Unreachable
from dwd.model.proxies import FORWARDED_FOR, NO_PROXIES, TrustedProxies
from dwd.model.units import KIB
from dwd.system.net.accept_loop import ConnectionAcceptor, attend
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots

_log = logging.getLogger("dwd.gateways")

CONNECTIONS_MAX: Final = 32  # a new connection then evicts an idle one, or is closed at once
_HEAD_BYTES_MAX: Final = 16 * KIB  # request line and headers; more gets status 431
_IDLE_S_MAX: Final = 90.0  # between requests; a scraper that polls every minute keeps its connection
_REQUEST_S_MAX: Final = 10.0  # from the first byte of a request to the last
_REPLY_TIMEOUT_S: Final = 30.0  # for the client to read a response
_PART_S_MAX: Final = 10.0  # for the client to read one chunk of a streaming response
_CHUNK_BYTES: Final = 16 * KIB
_ALWAYS: Final = ((b"Cache-Control", b"no-store"), (b"X-Content-Type-Options", b"nosniff"))


class Listener(ConnectionAcceptor, Protocol):
    """A source of HTTP connections (dwd.system.net.http_listener)."""

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Return the stream, wrapped in TLS if configured. Raises Unreachable, NotTrusted: close it."""


@attrs.frozen
class HttpRequest:
    """An HTTP request. The path excludes the query string, and header names are in lower case."""

    path: str
    headers: Mapping[str, str]
    method: str = "GET"
    client: str = ""  # the address


@attrs.frozen
class HttpResponse:
    """A complete HTTP response."""

    status: HTTPStatus
    body: bytes
    kind: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()


@attrs.frozen
class HttpStreamingResponse:
    """A streaming HTTP response that continues until the client disconnects."""

    part: Callable[[], Awaitable[bytes]]  # waits for and returns the next chunk
    kind: str
    ended: Callable[[], None]  # called exactly once, however the response ends
    headers: tuple[tuple[str, str], ...] = ()


def plain(status: HTTPStatus, text: str = "") -> HttpResponse:
    """Return a response with one line of plain text."""
    return HttpResponse(status, f"{text or status.phrase}\n".encode())


HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse | HttpStreamingResponse]]


async def serve_http(
    listener: Listener,
    handler: HttpHandler,
    posts: Collection[str],
    untrusted: Callable[[str], None],
    proxies: TrustedProxies = NO_PROXIES,
) -> None:
    """Serve HTTP until cancelled. The paths in `posts` accept only POST.

    `untrusted` is called with the address of a client whose TLS handshake is refused.
    """
    slots = ConnectionSlots(CONNECTIONS_MAX)

    async def serve_one(stream: trio.SocketStream, slot: ConnectionSlot) -> None:
        client = _address_of(stream)

        async def handle_client(request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
            origin = proxies.client(client, request.headers.get(FORWARDED_FOR, ""))
            return await handler(attrs.evolve(request, client=origin))

        try:
            async with stream:
                await _Connection(await listener.secure(stream), slot, handle_client, posts).run()
        except NotTrusted:
            untrusted(client)
        except Unreachable:
            return  # the peer could not read an error response
        except DwError as failure:  # during the handshake or a streaming response, so no status can be sent
            _log.warning("closing an HTTP connection: %s", failure)

    await attend(listener, serve_one, lambda _: slots)


def _address_of(stream: trio.SocketStream) -> str:
    try:
        peer = stream.socket.getpeername()
    except OSError:  # already disconnected
        return ""
    return str(peer[0]) if peer else ""


class _Connection:
    def __init__(
        self, stream: trio.abc.Stream, slot: ConnectionSlot, handler: HttpHandler, posts: Collection[str]
    ) -> None:
        self._stream = stream
        self._slot = slot
        self._handler = handler
        self._posts = posts
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=_HEAD_BYTES_MAX)

    async def run(self) -> None:
        """Serve requests sequentially until either side closes the connection."""
        try:
            while await self._serve_request():
                self._slot.mark_idle()
                self._http.start_next_cycle()
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
            return

    async def _serve_request(self) -> bool:
        """Serve one request. Return whether the connection can be reused."""
        try:
            request = await self._next_request()
        except h11.RemoteProtocolError as error:
            if self._http.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
                # the request may be a HEAD
                await self._send(HttpResponse(HTTPStatus(error.error_status_hint), b""), with_body=False)
            return False
        if request is None or not self._slot.hold():
            return False
        page = await self._page(request)
        if isinstance(page, HttpStreamingResponse):
            await self._send_stream(page, with_body=request.method != b"HEAD")
        else:
            await self._send(page, with_body=request.method != b"HEAD")
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _next_request(self) -> h11.Request | None:
        """Read a complete request, or return None at EOF. Raises h11.RemoteProtocolError, trio.TooSlowError."""
        if not self._http.trailing_data[0]:
            with trio.fail_after(_IDLE_S_MAX):
                await self._receive()
        with trio.fail_after(_REQUEST_S_MAX):
            request = await self._event()
            if not isinstance(request, h11.Request):
                return None
            if self._has_body(request):
                raise h11.RemoteProtocolError("request bodies are not accepted", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            await self._event()  # end of message
            return request

    @staticmethod
    def _has_body(request: h11.Request) -> bool:
        sized = {name: value for name, value in request.headers if name in {b"content-length", b"transfer-encoding"}}
        return bool(sized) and sized != {b"content-length": b"0"}

    async def _event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            await self._receive()
        return event

    async def _receive(self) -> None:
        self._http.receive_data(bytes(await self._stream.receive_some(_CHUNK_BYTES)))

    async def _page(self, request: h11.Request) -> HttpResponse | HttpStreamingResponse:
        path = request.target.decode("ascii", "backslashreplace").partition("?")[0]
        allowed = ("POST",) if path in self._posts else ("GET", "HEAD")
        method = request.method.decode("ascii")
        if method not in allowed:
            return attrs.evolve(plain(HTTPStatus.METHOD_NOT_ALLOWED), headers=(("Allow", ", ".join(allowed)),))
        fields = [(name.decode("ascii"), value.decode("latin-1")) for name, value in request.headers]
        headers = dict(fields)
        if FORWARDED_FOR in headers:  # each proxy may add a field of its own
            headers[FORWARDED_FOR] = ",".join(value for name, value in fields if name == FORWARDED_FOR)
        try:
            return await self._handler(HttpRequest(path, headers, method))
        except Fault as fault:
            _log.warning("cannot generate an HTTP response: %s", fault)
            return plain(HTTPStatus.INTERNAL_SERVER_ERROR, f"{fault.code}: see the daemon's log")

    async def _send(self, page: HttpResponse, *, with_body: bool) -> None:
        length = ("Content-Length", str(len(page.body)))
        head = self._head(page.status, page.kind, (length, *page.headers))
        body = self._http.send(h11.Data(data=page.body)) if with_body else b""
        with trio.fail_after(_REPLY_TIMEOUT_S):
            await self._stream.send_all(head + (body or b"") + (self._http.send(h11.EndOfMessage()) or b""))

    async def _send_stream(self, response: HttpStreamingResponse, *, with_body: bool) -> None:
        """Send a streaming response until the client disconnects or reads too slowly."""
        try:
            head = self._head(HTTPStatus.OK, response.kind, (("Connection", "close"), *response.headers))
            with trio.fail_after(_REPLY_TIMEOUT_S):
                await self._stream.send_all(head)
            while with_body:
                part = self._http.send(h11.Data(data=await response.part())) or b""
                with trio.fail_after(_PART_S_MAX):
                    await self._stream.send_all(part)
        finally:
            response.ended()

    def _head(self, status: HTTPStatus, kind: str, more: Iterable[tuple[str, str]]) -> bytes:
        headers = [
            (b"Content-Type", kind.encode("ascii")),
            *_ALWAYS,
            *((name.encode("ascii"), value.encode("ascii")) for name, value in more),
        ]
        reason = status.phrase.encode("ascii")
        return self._http.send(h11.Response(status_code=status, headers=headers, reason=reason)) or b""
