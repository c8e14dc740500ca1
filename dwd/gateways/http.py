"""HTTP/1.1 for a few small pages that are read and never changed: frames by h11, everything bounded.

Rules: GET and HEAD only, and POST without a body at the few paths that are named; a request has as much and takes as
long as is said below, or its connection ends; a reader that is slow keeps one of CONNECTIONS_MAX places, and no more,
and who asks for nothing makes room for who comes (dwd.gateways.places).
A page that goes on and on waits for its reader: nothing is kept for one that lags behind.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from http import HTTPStatus
from typing import Final, Protocol

import attrs
import h11
import trio

from dwd.gateways.attending import Accepting, attend
from dwd.gateways.places import Place, Places
from dwd.model.errors import DwError, Fault, NotTrusted, Unreachable
from dwd.model.units import KIB

_log = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 32  # the next takes the place of who asks for nothing, or is closed at once
_HEAD_BYTES_MAX: Final = 16 * KIB  # of a request: 431
_IDLE_S_MAX: Final = 90.0  # between two requests: who collects each minute keeps the connection
_REQUEST_S_MAX: Final = 10.0  # from its first byte to its last
_ANSWER_S_MAX: Final = 30.0  # until it has been read
_PART_S_MAX: Final = 10.0  # until a part of one that goes on has been read
_CHUNK_BYTES: Final = 16 * KIB
_ALWAYS: Final = ((b"Cache-Control", b"no-store"), (b"X-Content-Type-Options", b"nosniff"))


class Listener(Accepting, Protocol):
    """What connections come from (dwd.adapters.http_listener)."""

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """It, as it is to be used. Raises Unreachable, NotTrusted: it is to end."""


@attrs.frozen
class Asked:
    """A request: its path without what follows a question mark, and its headers in lower case."""

    path: str
    headers: Mapping[str, str]
    method: str = "GET"


@attrs.frozen
class Page:
    """An answer."""

    status: HTTPStatus
    body: bytes
    kind: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()


@attrs.frozen
class Flow:
    """An answer that goes on until its reader leaves."""

    part: Callable[[], Awaitable[bytes]]  # the next, once there is one
    kind: str
    ended: Callable[[], None]  # called once, whatever became of it
    headers: tuple[tuple[str, str], ...] = ()


def plain(status: HTTPStatus, text: str = "") -> Page:
    """A line of text."""
    return Page(status, f"{text or status.phrase}\n".encode())


Answer = Callable[[Asked], Awaitable[Page | Flow]]


async def serve_http(listener: Listener, answer: Answer, posts: Collection[str] = ()) -> None:
    """Serve until cancelled; `posts`: the paths that take POST, and nothing else."""
    places = Places(CONNECTIONS_MAX)

    async def serve_one(stream: trio.SocketStream, place: Place) -> None:
        try:
            async with stream:
                await _Connection(await listener.secure(stream), place, answer, posts).run()
        except (Unreachable, NotTrusted):
            return  # who it is would not understand a word of ours
        except DwError as failure:  # of a handshake, or in the midst of a page that goes on: no status can be sent
            _log.warning("a connection for pages ends: %s", failure)

    await attend(listener, serve_one, lambda _: places)


class _Connection:
    def __init__(self, stream: trio.abc.Stream, place: Place, answer: Answer, posts: Collection[str]) -> None:
        self._stream = stream
        self._place = place
        self._answer = answer
        self._posts = posts
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=_HEAD_BYTES_MAX)

    async def run(self) -> None:
        """One request after the other, until either side ends it."""
        try:
            while await self._serve_request():
                self._place.rest()
                self._http.start_next_cycle()
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
            return

    async def _serve_request(self) -> bool:
        """Whether another may follow."""
        try:
            request = await self._next_request()
        except h11.RemoteProtocolError as error:
            if self._http.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
                await self._send(Page(HTTPStatus(error.error_status_hint), b""), with_body=False)  # it may be a HEAD
            return False
        if request is None or not self._place.hold():
            return False
        page = await self._page(request)
        if isinstance(page, Flow):
            await self._send_flow(page, with_body=request.method != b"HEAD")
        else:
            await self._send(page, with_body=request.method != b"HEAD")
        return self._http.our_state is h11.DONE and self._http.their_state is h11.DONE

    async def _next_request(self) -> h11.Request | None:
        """A whole one, None at the end. Raises h11.RemoteProtocolError, trio.TooSlowError."""
        if not self._http.trailing_data[0]:
            with trio.fail_after(_IDLE_S_MAX):
                await self._receive()
        with trio.fail_after(_REQUEST_S_MAX):
            request = await self._event()
            if not isinstance(request, h11.Request):
                return None
            if self._has_body(request):
                raise h11.RemoteProtocolError("no page takes a body", HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            await self._event()  # its end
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

    async def _page(self, request: h11.Request) -> Page | Flow:
        path = request.target.decode("ascii", "backslashreplace").partition("?")[0]
        allowed = ("POST",) if path in self._posts else ("GET", "HEAD")
        method = request.method.decode("ascii")
        if method not in allowed:
            return attrs.evolve(plain(HTTPStatus.METHOD_NOT_ALLOWED), headers=(("Allow", ", ".join(allowed)),))
        headers = {name.decode("ascii"): value.decode("latin-1") for name, value in request.headers}
        try:
            return await self._answer(Asked(path, headers, method))
        except Fault as fault:
            _log.warning("a page cannot be made: %s", fault)
            return plain(HTTPStatus.INTERNAL_SERVER_ERROR, f"{fault.code}: see the daemon's log")

    async def _send(self, page: Page, *, with_body: bool) -> None:
        length = ("Content-Length", str(len(page.body)))
        head = self._head(page.status, page.kind, (length, *page.headers))
        body = self._http.send(h11.Data(data=page.body)) if with_body else b""
        with trio.fail_after(_ANSWER_S_MAX):
            await self._stream.send_all(head + (body or b"") + (self._http.send(h11.EndOfMessage()) or b""))

    async def _send_flow(self, flow: Flow, *, with_body: bool) -> None:
        """It ends with the connection: by its reader, or by its reader's slowness."""
        try:
            head = self._head(HTTPStatus.OK, flow.kind, (("Connection", "close"), *flow.headers))
            with trio.fail_after(_ANSWER_S_MAX):
                await self._stream.send_all(head)
            while with_body:
                part = self._http.send(h11.Data(data=await flow.part())) or b""
                with trio.fail_after(_PART_S_MAX):
                    await self._stream.send_all(part)
        finally:
            flow.ended()

    def _head(self, status: HTTPStatus, kind: str, more: Iterable[tuple[str, str]]) -> bytes:
        headers = [
            (b"Content-Type", kind.encode("ascii")),
            *_ALWAYS,
            *((name.encode("ascii"), value.encode("ascii")) for name, value in more),
        ]
        reason = status.phrase.encode("ascii")
        return self._http.send(h11.Response(status_code=status, headers=headers, reason=reason)) or b""
