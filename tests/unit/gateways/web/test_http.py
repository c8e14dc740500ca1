"""HTTP as rude callers speak it, and what everybody is bounded by."""

from collections.abc import AsyncIterator
from http import HTTPStatus

import pytest
import trio
import trio.lowlevel
import trio.testing

from dwd.gateways.web import http
from dwd.gateways.web.http import HttpRequest, HttpResponse, HttpStreamingResponse, plain, serve_http
from dwd.model.errors import StoreFailed

_GET = b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"


class Port:
    """A listener that a test connects to."""

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self.number: int = listener.socket.getsockname()[1]
        self.asked: list[HttpRequest] = []
        self.parts = 0
        self.ended = 0
        self.left = trio.Event()
        self.hold = trio.Event()  # while it is not set, nobody is answered
        self.hold.set()

    async def accept(self) -> trio.SocketStream:
        """The next."""
        return await self._listener.accept()

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """As it is."""
        return stream

    async def answer(self, asked: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        """Everything is found; what is below /flow goes on for ever."""
        self.asked.append(asked)
        await self.hold.wait()
        if asked.path == "/fault":
            raise StoreFailed("the disk is gone")
        if asked.path == "/flow":
            return HttpStreamingResponse(self.part, "text/event-stream", self.end)
        return plain(HTTPStatus.OK, asked.path)

    async def part(self) -> bytes:
        """Much."""
        self.parts += 1
        await trio.lowlevel.checkpoint()
        return b"x" * 65536

    def end(self) -> None:
        """A reader has gone."""
        self.ended += 1
        self.left.set()

    async def connect(self) -> trio.SocketStream:
        """A caller."""
        return await trio.open_tcp_stream("127.0.0.1", self.number)

    async def say(self, raw: bytes) -> bytes:
        """Say it and end; all that comes back."""
        async with await self.connect() as stream:
            await stream.send_all(raw)
            await stream.send_eof()
            return b"".join([chunk async for chunk in stream])


@pytest.fixture
async def port() -> AsyncIterator[Port]:
    """One that serves."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    made = Port(listener)
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(serve_http, made, made.answer, {"/post"})
        yield made
        nursery.cancel_scope.cancel()


async def test_one_connection_carries_many_requests(port: Port) -> None:
    """Also those that come at once; what follows a question mark is no part of a path."""
    raw = b"GET /a?b=c HTTP/1.1\r\nHost: h\r\n\r\nHEAD /b HTTP/1.1\r\nHost: h\r\n\r\n"
    answer = await port.say(raw)
    assert [asked.path for asked in port.asked] == ["/a", "/b"]
    assert answer.count(b"HTTP/1.1 200 OK") == 2
    assert answer.count(b"Content-Length: 3") == 2
    assert answer.endswith(b"\r\n\r\n")  # HEAD has no body
    assert b"nosniff" in answer


@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"POST / HTTP/1.1\r\nHost: h\r\n\r\n", b"405"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: 5\r\n\r\nhello", b"413"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", b"413"),
        (b"GET / HTTP/1.1\r\n\r\n", b"400"),
        (b"GET /fault HTTP/1.1\r\nHost: h\r\n\r\n", b"500"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", b"400"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nX: " + b"x" * 20_000, b"431"),
        (b"CONNECT h:1 HTTP/1.1\r\nHost: h\r\n\r\n", b"405"),
        (b"GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n", b"200"),
    ],
)
async def test_rude_requests(port: Port, raw: bytes, status: bytes) -> None:
    """Each gets the status that says what is wrong, and the server goes on."""
    assert (await port.say(raw)).startswith(b"HTTP/1.1 " + status)
    assert (await port.say(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_any_bytes(port: Port) -> None:
    """Noise, and requests that break off anywhere, end their own connection only."""
    whole = b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n"
    for end in range(len(whole)):
        await port.say(whole[:end])
        await port.say(whole[:end] + b"\x00\xff\r\n\r\n")
    assert (await port.say(whole)).startswith(b"HTTP/1.1 200")


async def test_connections_are_bounded(port: Port) -> None:
    """One too many is closed at once while all are being served; when one ends there is room again."""
    port.hold = trio.Event()
    callers = [await port.connect() for _ in range(http.CONNECTIONS_MAX)]
    for caller in callers:
        await caller.send_all(_GET)
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert len(port.asked) == http.CONNECTIONS_MAX
    with trio.fail_after(5):
        async with await port.connect() as late:
            assert await late.receive_some() == b""
        port.hold.set()
        for caller in callers:
            assert (await caller.receive_some()).startswith(b"HTTP/1.1 200")
        await callers.pop().aclose()
        assert (await port.say(_GET)).startswith(b"HTTP/1.1 200")
    for caller in callers:
        await caller.aclose()


async def test_a_crowd_that_asks_for_nothing_makes_room(port: Port) -> None:
    """Silent, or in the middle of a request: whoever asks is answered, and a reader that comes back keeps its place."""
    reader = await port.connect()
    await reader.send_all(_GET)
    assert (await reader.receive_some()).startswith(b"HTTP/1.1 200")
    crowd = [await port.connect() for _ in range(2 * http.CONNECTIONS_MAX)]
    for one in crowd[-10:]:
        await one.send_all(_GET[:9])
    with trio.fail_after(5):
        assert (await port.say(_GET)).startswith(b"HTTP/1.1 200")
        assert await crowd[0].receive_some() == b""
        await reader.send_all(_GET)
        assert (await reader.receive_some()).startswith(b"HTTP/1.1 200")
    for one in (reader, *crowd):
        await one.aclose()


async def test_a_request_that_does_not_end(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever sends a byte now and then loses the connection all the same."""
    monkeypatch.setattr(http, "_REQUEST_S_MAX", 0.2)
    async with await port.connect() as slow:
        await slow.send_all(b"GET / HT")
        with trio.fail_after(5):
            assert await slow.receive_some() == b""


async def test_posts(port: Port) -> None:
    """Where they are taken nothing else is, and nowhere with a body."""
    post = b"POST /post HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n"
    assert (await port.say(post % 0)).startswith(b"HTTP/1.1 200")
    assert port.asked[0].method == "POST"
    assert (await port.say(post % 1 + b"x")).startswith(b"HTTP/1.1 413")
    answer = await port.say(b"GET /post HTTP/1.1\r\nHost: h\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 405")
    assert b"Allow: POST\r\n" in answer


async def test_a_page_that_goes_on(port: Port) -> None:
    """It comes in parts until its reader leaves, and then its end is told."""
    async with await port.connect() as reader:
        await reader.send_all(b"GET /flow HTTP/1.1\r\nHost: h\r\n\r\n")
        got = b""
        while len(got) < 500_000:
            got += await reader.receive_some()
        assert b"Transfer-Encoding: chunked" in got
        assert b"Content-Length" not in got
    with trio.fail_after(5):
        await port.left.wait()


async def test_a_reader_that_does_not_read(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is kept for it, and it is dropped; others never noticed."""
    monkeypatch.setattr(http, "_PART_S_MAX", 0.2)
    async with await port.connect() as slow:
        await slow.send_all(b"GET /flow HTTP/1.1\r\nHost: h\r\n\r\n")
        with trio.fail_after(10):
            while not port.ended:
                assert (await port.say(b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n")).startswith(b"HTTP/1.1 200")
        parts = port.parts
        await trio.sleep(0.05)
        assert port.parts == parts


async def test_the_head_of_a_page_that_goes_on(port: Port) -> None:
    """Has no parts."""
    assert b"xx" not in await port.say(b"HEAD /flow HTTP/1.1\r\nHost: h\r\n\r\n")
    assert (port.parts, port.ended) == (0, 1)
