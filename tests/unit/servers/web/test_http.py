"""The HTTP server's handling of malformed requests, and its connection and time limits."""

from collections.abc import AsyncIterator
from http import HTTPStatus

import pytest
import trio
import trio.lowlevel
import trio.testing

from dwd.model.errors import StoreFailed
from dwd.model.proxies import TrustedProxies
from dwd.servers.web import http
from dwd.servers.web.http import HttpRequest, HttpResponse, HttpStreamingResponse, plain, serve_http
from tests.harness.time_limits import time_limit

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
        self.hold = trio.Event()  # responses are withheld while this is not set
        self.hold.set()

    async def accept(self) -> trio.SocketStream:
        """Accept the next connection."""
        return await self._listener.accept()

    async def secure(self, stream: trio.SocketStream) -> trio.abc.Stream:
        """Return the stream unchanged, without TLS."""
        return stream

    async def answer(self, request: HttpRequest) -> HttpResponse | HttpStreamingResponse:
        """Serve every path; /fault fails and /flow streams endlessly."""
        self.asked.append(request)
        await self.hold.wait()
        if request.path == "/fault":
            raise StoreFailed("the disk is gone")
        if request.path == "/flow":
            return HttpStreamingResponse(self.part, "text/event-stream", self.end)
        return plain(HTTPStatus.OK, request.path)

    async def part(self) -> bytes:
        """Return the next 64 KiB of the stream."""
        self.parts += 1
        await trio.lowlevel.checkpoint()
        return b"x" * 65536

    def end(self) -> None:
        """Record that a reader disconnected."""
        self.ended += 1
        self.left.set()

    async def connect(self) -> trio.SocketStream:
        """Open a client connection."""
        return await trio.open_tcp_stream("127.0.0.1", self.number)

    async def exchange(self, raw: bytes) -> bytes:
        """Send `raw` and EOF, and return everything received."""
        async with await self.connect() as stream:
            await stream.send_all(raw)
            await stream.send_eof()
            return b"".join([chunk async for chunk in stream])


@pytest.fixture
async def port() -> AsyncIterator[Port]:
    """Run an HTTP server on a loopback port."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    server = Port(listener)
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(
            serve_http, server, server.answer, {"/post"}, lambda _: None, TrustedProxies.of(["127.0.0.0/8"])
        )
        yield server
        nursery.cancel_scope.cancel()


async def test_one_connection_carries_many_requests(port: Port) -> None:
    """Pipelined requests are served, and the query string is not part of the path."""
    raw = b"GET /a?b=c HTTP/1.1\r\nHost: h\r\n\r\nHEAD /b HTTP/1.1\r\nHost: h\r\n\r\n"
    response = await port.exchange(raw)
    assert [request.path for request in port.asked] == ["/a", "/b"]
    assert response.count(b"HTTP/1.1 200 OK") == 2
    assert response.count(b"Content-Length: 3") == 2
    assert response.endswith(b"\r\n\r\n")  # HEAD has no body
    assert b"nosniff" in response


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
async def test_invalid_requests_get_the_matching_status(port: Port, raw: bytes, status: bytes) -> None:
    """The server keeps serving afterwards."""
    assert (await port.exchange(raw)).startswith(b"HTTP/1.1 " + status)
    assert (await port.exchange(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")).startswith(b"HTTP/1.1 200")


async def test_garbage_and_truncated_requests_end_only_their_connection(port: Port) -> None:
    request = b"GET / HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n"
    for end in range(len(request)):
        await port.exchange(request[:end])
        await port.exchange(request[:end] + b"\x00\xff\r\n\r\n")
    assert (await port.exchange(request)).startswith(b"HTTP/1.1 200")


async def test_connections_are_bounded(port: Port) -> None:
    """While all connections are busy, another is closed at once; closing one frees its slot."""
    port.hold = trio.Event()
    callers = [await port.connect() for _ in range(http.CONNECTIONS_MAX)]
    for caller in callers:
        await caller.send_all(_GET)
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert len(port.asked) == http.CONNECTIONS_MAX
    with trio.fail_after(time_limit(5)):
        async with await port.connect() as late:
            assert await late.receive_some() == b""
        port.hold.set()
        for caller in callers:
            assert (await caller.receive_some()).startswith(b"HTTP/1.1 200")
        await callers.pop().aclose()
        assert (await port.exchange(_GET)).startswith(b"HTTP/1.1 200")
    for caller in callers:
        await caller.aclose()


async def test_idle_connections_are_evicted_for_new_requests(port: Port) -> None:
    """Silent connections and partial requests are evicted; a client with a completed request keeps its slot."""
    reader = await port.connect()
    await reader.send_all(_GET)
    assert (await reader.receive_some()).startswith(b"HTTP/1.1 200")
    idle_streams = [await port.connect() for _ in range(2 * http.CONNECTIONS_MAX)]
    for stream in idle_streams[-10:]:
        await stream.send_all(_GET[:9])
    with trio.fail_after(time_limit(5)):
        assert (await port.exchange(_GET)).startswith(b"HTTP/1.1 200")
        assert await idle_streams[0].receive_some() == b""
        await reader.send_all(_GET)
        assert (await reader.receive_some()).startswith(b"HTTP/1.1 200")
    for stream in (reader, *idle_streams):
        await stream.aclose()


async def test_an_incomplete_request_times_out(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "_REQUEST_S_MAX", 0.2)
    async with await port.connect() as slow:
        await slow.send_all(b"GET / HT")
        with trio.fail_after(time_limit(5)):
            assert await slow.receive_some() == b""


async def test_post_is_accepted_only_without_a_body(port: Port) -> None:
    """A POST path accepts no other method."""
    post = b"POST /post HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n"
    assert (await port.exchange(post % 0)).startswith(b"HTTP/1.1 200")
    assert port.asked[0].method == "POST"
    assert (await port.exchange(post % 1 + b"x")).startswith(b"HTTP/1.1 413")
    response = await port.exchange(b"GET /post HTTP/1.1\r\nHost: h\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 405")
    assert b"Allow: POST\r\n" in response


async def test_a_streaming_response_runs_until_the_reader_disconnects(port: Port) -> None:
    """The body is chunked, and the handler is notified of the disconnect."""
    async with await port.connect() as reader:
        await reader.send_all(b"GET /flow HTTP/1.1\r\nHost: h\r\n\r\n")
        got = b""
        while len(got) < 500_000:
            got += await reader.receive_some()
        assert b"Transfer-Encoding: chunked" in got
        assert b"Content-Length" not in got
    with trio.fail_after(time_limit(5)):
        await port.left.wait()


async def test_a_stalled_stream_reader_is_dropped(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is buffered for it, and other clients are unaffected."""
    monkeypatch.setattr(http, "_PART_S_MAX", 0.2)
    async with await port.connect() as slow:
        await slow.send_all(b"GET /flow HTTP/1.1\r\nHost: h\r\n\r\n")
        with trio.fail_after(time_limit(10)):
            while not port.ended:
                assert (await port.exchange(b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n")).startswith(b"HTTP/1.1 200")
        parts = port.parts
        await trio.sleep(0.05)
        assert port.parts == parts


async def test_head_of_a_streaming_response_has_no_body(port: Port) -> None:
    assert b"xx" not in await port.exchange(b"HEAD /flow HTTP/1.1\r\nHost: h\r\n\r\n")
    assert (port.parts, port.ended) == (0, 1)


async def test_trusted_proxies_name_the_client(port: Port) -> None:
    """Each request of a connection has its own client, and each proxy may add a field."""
    fields = b"X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-For: 127.0.0.2\r\n\r\n"
    await port.exchange(_GET.removesuffix(b"\r\n") + fields + _GET)
    assert [request.client for request in port.asked] == ["192.0.2.1", "127.0.0.1"]
