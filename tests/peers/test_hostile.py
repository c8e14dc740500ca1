"""Garbage, unauthenticated clients and stalled peers: the daemon keeps serving, in bounded memory and time."""

import math
import random
import re
import socket
import struct
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from dwd.codec.frame import encode_header
from dwd.model.errors import DwError, Overloaded, Unreachable
from dwd.model.ids import LogIndex, Term
from dwd.raft.types import Heartbeat, Message
from dwd.servers.peer import server
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick
from dwd.system.net import peer_connections, peer_dialer
from dwd.system.net.blocking_connection import BlockingConnection
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.wire.peer_messages import AdminCall, AskStateHash, PeerHello, Purpose, StateHash, encode_peer
from tests.harness.sizes import size
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, TWO, VOLUME, Cluster, Linked, Served, failure_of, linking, serving
from tests.unit.storage.bricks.io.brick import BRICK


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


@pytest.fixture
def brick(tmp_path: Path) -> Iterator[BrickDirectory]:
    """A brick of node 1."""
    directory = create_brick(tmp_path / "brick", VOLUME, BRICK)
    yield directory
    directory.close()


@asynccontextmanager
async def linked_nodes(cluster: Cluster) -> AsyncIterator[tuple[Served, Linked]]:
    """Yield a listening node and a peer linked to it, and check afterward that the peer is still served."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        yield served, two
        assert await two.links.request(ONE, AskStateHash(LogIndex(3)), HANG_S) == (StateHash(b"hash of 3"), b"")


def connect_tcp(served: Served) -> socket.socket:
    """Open a TCP connection without TLS."""
    host, port = served.address.split(":")
    return socket.create_connection((host, int(port)), timeout=10)


def wait_for_eof(connection: socket.socket) -> bool:
    """Read until the other end closes the connection, and return True. A timeout raises."""
    with suppress(ConnectionError):
        while connection.recv(65536):
            pass
    connection.close()
    return True


async def test_non_tls_input_closes_the_connection(cluster: Cluster) -> None:
    """The inputs are another protocol, garbage, a plaintext frame, a broken handshake and nothing at all."""
    rng = random.Random(1)
    hello = encode_peer(PeerHello(1, 1, VOLUME, TWO, Purpose.CALLS))
    inputs = [
        b"GET / HTTP/1.1\r\n\r\n",
        rng.randbytes(4000),
        encode_header(0, len(hello), 0) + hello,
        b"\x16\x03\x01\xff\xff" + bytes(70_000),
        b"",
    ]
    async with linked_nodes(cluster) as (served, _):
        for data in inputs:

            def attack(data: bytes = data) -> bool:
                with connect_tcp(served) as connection:
                    with suppress(OSError):  # the server may have closed first, and shutdown then fails with ENOTCONN
                        connection.sendall(data)
                        connection.shutdown(socket.SHUT_WR)
                    return wait_for_eof(connection)

            assert await trio.to_thread.run_sync(attack)


@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket")  # CPython's wrap_socket() leaks a socket when it raises
async def test_connections_reset_before_the_handshake_do_not_affect_the_server(cluster: Cluster) -> None:
    """A hundred connections are reset immediately, half of them after sending two bytes."""
    async with linked_nodes(cluster) as (served, _):

        def attack() -> None:
            for number in range(100):
                with connect_tcp(served) as connection:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    if number % 2:
                        connection.sendall(b"\x16\x03")

        attack()  # blocks the event loop, so that all connections wait in the accept queue
        await trio.to_thread.run_sync(attack)


def connect_as_member(cluster: Cluster, served: Served, purpose: Purpose) -> BlockingConnection:
    """Return a member's connection after the hello, for sending malformed frames."""
    connection = BlockingConnection(served.address, "it", cluster.node(TWO).client, lambda _: None)
    connection.send(encode_peer(PeerHello(1, 1, VOLUME, TWO, purpose)), (), 10)
    connection.receive(4096, 0)
    return connection


def raw_send(connection: BlockingConnection, data: bytes) -> None:
    """Send raw bytes without framing."""
    connection.allow(10)
    connection._send(data)


def count_frames_until_closed(connection: BlockingConnection) -> int:
    """Return the number of frames received before the server closes the connection."""
    count = 0
    connection.allow(10)
    while True:
        try:
            connection.receive(1 << 20, 1 << 22)
        except Unreachable as error:
            if "in time" in str(error):
                raise AssertionError("the server did not close the connection") from error
            return count
        count += 1


@pytest.mark.parametrize("purpose", list(Purpose)[:3])
async def test_malformed_frames_from_a_member_close_its_connection(cluster: Cluster, purpose: Purpose) -> None:
    """For every purpose: a wrong magic number or checksum, lengths over the limit, and undecodable bodies."""
    rng = random.Random(purpose)
    bodies = [
        b"",
        b"\xc1",
        rng.randbytes(300),
        msgspec.msgpack.encode([99, 1]),
        msgspec.msgpack.encode({}),
        b"\x91" * 60_000,
    ]
    inputs = [encode_header(1, len(body), 0) + body for body in bodies]
    inputs += [
        rng.randbytes(4096),
        encode_header(1, 1 << 31, 0),
        encode_header(1, 4, 1 << 31),
        encode_header(1, 64, 0)[:-1] + b"?",
    ]
    async with linked_nodes(cluster) as (served, _):
        for data in inputs:

            def attack(data: bytes = data) -> int:
                with closing(connect_as_member(cluster, served, purpose)) as connection:
                    with suppress(OSError):
                        raw_send(connection, data)
                    return count_frames_until_closed(connection)

            assert await trio.to_thread.run_sync(attack) == 0


@pytest.mark.slow
async def test_fuzzed_requests_get_a_reply_or_close_the_connection(cluster: Cluster, brick: BrickDirectory) -> None:
    """Random tags and values go to the call service and to an existing brick. No exception escapes the gateway."""
    rng = random.Random(5)
    values: list[object] = [
        *(0, 1, -1, 7, 1 << 40, (1 << 64) - 1, b"", b"v" * 16, b"x" * 5000, "t", None, True, [], [1], [[1, b"a"]]),
    ]

    def random_request(purpose: Purpose) -> tuple[bytes, bytes]:
        tag, fields = rng.randrange(1, 12), [rng.choice(values) for _ in range(rng.randrange(6))]
        if purpose is Purpose.BRICKS and rng.random() < 0.9:
            numbers = [rng.choice([0, 1, -1, 1 << 40, -(1 << 63), (1 << 64) - 1]) for _ in range(4)]
            tag, fields = rng.randrange(1, 9), [BRICK, brick.uuid, *numbers]
        body, payload = msgspec.msgpack.encode([tag, *fields]), rng.randbytes(rng.choice([0, 10, 5000]))
        return body, payload if purpose is Purpose.BRICKS else b""

    def attack(served: Served, purpose: Purpose) -> None:
        with ExitStack() as connections:
            connection = connections.enter_context(closing(connect_as_member(cluster, served, purpose)))
            for number in range(size(80, 300)):
                body, payload = random_request(purpose)
                try:
                    connection.allow(10)
                    connection._send(encode_header(number, len(body), len(payload)) + body + payload)
                    connection.receive(1 << 20, 1 << 22)
                except (DwError, OSError):
                    connections.close()
                    connection = connections.enter_context(closing(connect_as_member(cluster, served, purpose)))

    async with linked_nodes(cluster) as (served, _):
        served.admin.bricks[BRICK] = brick
        for purpose in (Purpose.CALLS, Purpose.BRICKS):
            with trio.fail_after(60):
                await trio.to_thread.run_sync(attack, served, purpose)
        brick.probe()
        assert list(brick.list_shards()) == []


async def test_unauthenticated_connections_evict_only_each_other(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The oldest silent connection loses its slot to a new one, and a member can always connect."""
    monkeypatch.setattr(server, "PEER_STRANGERS_MAX", 4)
    monkeypatch.setattr(server, "_GREETING_S_MAX", math.inf)  # so that only an eviction closes a connection
    async with linked_nodes(cluster) as (served, two):
        idle_connections = [await trio.to_thread.run_sync(connect_tcp, served) for _ in range(20)]
        for connection in idle_connections[:10]:
            assert await trio.to_thread.run_sync(wait_for_eof, connection)
        (await dial(PeerEndpoint(ONE, served.address), cluster.node(TWO), Purpose.RAFT)).close()
        assert ONE in two.links.connected()
        for connection in idle_connections[10:]:
            connection.close()


async def test_a_client_that_stalls_before_its_hello_is_disconnected(cluster: Cluster, mock_clock) -> None:
    """It stalls before the TLS handshake, after it, or in the middle of the hello."""
    mock_clock.rate = 1
    async with serving(cluster, ONE) as served:

        def stall_after_tls(data: bytes) -> BlockingConnection:
            connection = BlockingConnection(served.address, "it", cluster.node(TWO).client, lambda _: None)
            raw_send(connection, data)
            return connection

        silent = await trio.to_thread.run_sync(connect_tcp, served)
        stalled = [await trio.to_thread.run_sync(stall_after_tls, data) for data in (b"", encode_header(0, 30, 0))]
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(server._GREETING_S_MAX)
        assert await trio.to_thread.run_sync(wait_for_eof, silent)
        for connection in stalled:
            assert await trio.to_thread.run_sync(count_frames_until_closed, connection) == 0
        async with linking(cluster.node(TWO), {ONE: served.address}) as two:
            assert await two.links.request(ONE, AskStateHash(LogIndex(3)), HANG_S) == (StateHash(b"hash of 3"), b"")


# -- Stalled peers -----------------------------------------------------------------------------------------------------


@asynccontextmanager
async def unresponsive_port() -> AsyncIterator[str]:
    """Yield a port that accepts connections and never replies, like a stopped process."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


async def test_dialing_an_unresponsive_port_times_out(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls that wait for the connection fail with it, and later calls fail immediately."""
    monkeypatch.setattr(peer_dialer, "DIAL_S_MAX", 0.3)
    async with unresponsive_port() as address, linking(cluster.node(TWO), {ONE: address}) as two:
        failure = await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 60))
        assert isinstance(failure, Unreachable)
        assert "did not respond" in str(failure)
        replies: list[object] = []
        two.links.call(ONE, AskStateHash(LogIndex(1)), lambda reply, _: replies.append(reply), 60)
        assert [type(reply) for reply in replies] == [Unreachable]


class Relay:
    """A TCP proxy between two nodes that can stall without closing its connections."""

    def __init__(self, target: str) -> None:
        self._host, _, port = target.partition(":")
        self._port = int(port)
        self.open = trio.Event()
        self.open.set()
        self.address = ""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Accept connections and relay them to the target."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.address = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        await trio.serve_listeners(self._relay, listeners, task_status=task_status)  # type: ignore[arg-type]

    async def _relay(self, client: trio.SocketStream) -> None:
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            upstream = await trio.open_tcp_stream(self._host, self._port)
            async with upstream, client, trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, client, upstream, nursery.cancel_scope.cancel)
                nursery.start_soon(self._pump, upstream, client, nursery.cancel_scope.cancel)

    async def _pump(self, source: trio.SocketStream, sink: trio.SocketStream, end: Callable[[], None]) -> None:
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await source.receive_some(65536):
                await self.open.wait()
                await sink.send_all(data)
        end()


def heartbeat(number: int) -> Message:
    """Return a numbered heartbeat."""
    return Heartbeat(TWO, ONE, Term(1), LogIndex(number))


async def test_a_stalled_peer_never_blocks_the_sender_and_uses_bounded_memory(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages that overflow the outbox are dropped and reported. Delivery resumes when the peer reads again."""
    monkeypatch.setattr(peer_connections, "_OUTBOX_BYTES_MAX", 1 << 20)
    async with serving(cluster, ONE) as served, trio.open_nursery() as nursery:
        relay = Relay(served.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            await two.until(lambda: ONE in two.links.connected())
            relay.open = trio.Event()
            entry = heartbeat(1)
            for _ in range(3000):
                two.links.send([entry] * 100)
                if two.unreachable:
                    break
                await trio.lowlevel.checkpoint()
            assert two.unreachable
            connection = two.links._links[ONE].raft
            assert connection._stream is not None
            assert connection._stream.waiting_bytes < (1 << 20) + 100
            relay.open.set()
            await two.until(lambda: connection._stream is not None and connection._stream.waiting_bytes == 0)
            two.links.send([heartbeat(77)])
            await served.admin.until(lambda: bool(served.admin.heard) and served.admin.heard[-1] == heartbeat(77))
        nursery.cancel_scope.cancel()


async def test_calls_queued_for_a_stalled_peer_are_limited_in_bytes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A few large calls fill the outbox, and further calls are then refused immediately."""
    monkeypatch.setattr(peer_connections, "_OUTBOX_BYTES_MAX", 4 << 20)
    large_call = AdminCall("x", bytes(1 << 20))
    replies: list[object] = []
    async with serving(cluster, ONE) as served, trio.open_nursery() as nursery:
        relay = Relay(served.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            connection = two.links._links[ONE].calls
            for _ in range(100):
                two.links.call(ONE, large_call, lambda reply, _: replies.append(reply), 60)
            assert [type(reply) for reply in replies] == [
                Overloaded
            ] * 96  # the limit also applies before the connection is up
            await two.until(lambda: len(replies) == 100)
            relay.open = trio.Event()
            for _ in range(300):
                two.links.call(ONE, large_call, lambda reply, _: replies.append(reply), 60)
                await trio.lowlevel.checkpoint()
            assert len(replies) > 200  # the rest are in the socket buffers
            assert all(isinstance(reply, Overloaded) for reply in replies[100:])
            assert connection._stream is not None
            assert connection._stream.waiting_bytes < (5 << 20) + 100
            accepted = 400 - len(replies)
            relay.open.set()
            await two.until(lambda: len(replies) == 400)
            assert sum(not isinstance(reply, DwError) for reply in replies) == 4 + accepted
        nursery.cancel_scope.cancel()


async def test_a_half_open_connection_is_closed_and_redialed(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls get no reply, although the kernel reports the socket as connected."""
    monkeypatch.setattr(peer_connections, "_STALLED_S", HANG_S)
    async with serving(cluster, ONE) as served, trio.open_nursery() as nursery:
        relay = Relay(served.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            assert await two.links.request(ONE, AskStateHash(LogIndex(1)), HANG_S) == (StateHash(b"hash of 1"), b"")
            relay.open = trio.Event()
            since = two.links.states()[ONE].since
            assert isinstance(
                await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 0.1)), Unreachable
            )
            assert ONE in two.links.connected()
            monkeypatch.setattr(peer_connections, "_STALLED_S", 0.3)
            pattern = "did not respond in time|the connection was lost"
            failure = await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 0.5))
            assert re.search(pattern, str(failure))
            await two.until(lambda: ONE not in two.links.connected())
            assert two.links.states()[ONE].since == since  # the Raft connection expects no replies, so it stays open
            relay.open.set()
            await two.until(lambda: ONE in two.links.connected())
            assert await two.links.request(ONE, AskStateHash(LogIndex(2)), HANG_S) == (StateHash(b"hash of 2"), b"")
        nursery.cancel_scope.cancel()


async def test_too_many_concurrent_calls_are_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls over the limit fail immediately, and the accepted ones get their replies."""
    monkeypatch.setattr(peer_connections, "_CALLS_MAX", 100)
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        served.admin.hold = trio.Event()
        replies: list[object] = []
        for number in range(150):
            two.links.call(ONE, AdminCall(str(number), b""), lambda reply, _: replies.append(reply), HANG_S)
        assert [type(reply).__name__ for reply in replies] == ["Overloaded"] * 50
        served.admin.hold.set()
        await two.until(lambda: len(replies) == 150)
        assert sum(isinstance(reply, DwError) for reply in replies) == 50
