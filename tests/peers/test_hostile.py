"""Garbage, strangers, silence at the peers' port: connections end, the daemon serves on, in bounded memory and time."""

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

from dwd.bricks.io.directory import BrickDirectory, create_brick
from dwd.codec.frame import encode_header
from dwd.gateways.peer import server
from dwd.model.errors import DwError, Overloaded, Unreachable
from dwd.model.ids import LogIndex, Term
from dwd.net import peer_connections, peer_dialer
from dwd.net.blocking_connection import BlockingConnection
from dwd.net.peer_dialer import PeerEndpoint, dial
from dwd.raft.types import Heartbeat, Message
from dwd.wire.peer_messages import AdminCall, AskStateHash, PeerHello, Purpose, StateHash, encode_peer
from tests.harness.sizes import size
from tests.peers.plant import ONE, TWO, VOLUME, Cluster, Linked, Served, failure_of, linking, serving
from tests.unit.bricks.io.brick import BRICK


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


@pytest.fixture
def brick(tmp_path: Path) -> Iterator[BrickDirectory]:
    """A brick of node 1."""
    made = create_brick(tmp_path / "brick", VOLUME, BRICK)
    yield made
    made.close()


@asynccontextmanager
async def one_and_two(cluster: Cluster) -> AsyncIterator[tuple[Served, Linked]]:
    """A node that serves, and a neighbour that calls it all the time."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        yield one, two
        assert await two.links.ask(ONE, AskStateHash(LogIndex(3)), 5) == (StateHash(b"hash of 3"), b"")


def plain(served: Served) -> socket.socket:
    """A TCP connection and nothing more."""
    host, port = served.address.split(":")
    return socket.create_connection((host, int(port)), timeout=10)


def ends(connection: socket.socket) -> bool:
    """Whether the other end hangs up."""
    with suppress(ConnectionError):
        while connection.recv(65536):
            pass
    connection.close()
    return True


async def test_what_is_not_tls_ends_its_connection(cluster: Cluster) -> None:
    """Garbage, half a handshake, another protocol, a frame in the clear."""
    draw = random.Random(1)
    hello = encode_peer(PeerHello(1, 1, VOLUME, TWO, Purpose.CALLS))
    said = [
        b"GET / HTTP/1.1\r\n\r\n",
        draw.randbytes(4000),
        encode_header(0, len(hello), 0) + hello,
        b"\x16\x03\x01\xff\xff" + bytes(70_000),
        b"",
    ]
    async with one_and_two(cluster) as (one, _):
        for words in said:

            def attack(words: bytes = words) -> bool:
                with plain(one) as connection:
                    with suppress(OSError):  # it may be quicker to hang up: nothing is left to shut down, ENOTCONN
                        connection.sendall(words)
                        connection.shutdown(socket.SHUT_WR)
                    return ends(connection)

            assert await trio.to_thread.run_sync(attack)


@pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket")  # CPython's: its wrap_socket() leaves one when it raises
async def test_who_is_gone_before_tls_begins_costs_nothing(cluster: Cluster) -> None:
    """A hundred connections that are reset at once, some with words in them."""
    async with one_and_two(cluster) as (one, _):

        def attack() -> None:
            for number in range(100):
                with plain(one) as connection:
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    if number % 2:
                        connection.sendall(b"\x16\x03")

        attack()  # in this thread: all of them wait to be accepted
        await trio.to_thread.run_sync(attack)


def member(cluster: Cluster, served: Served, purpose: Purpose) -> BlockingConnection:
    """A greeted connection of a member that has gone mad."""
    line = BlockingConnection(served.address, "it", cluster.node(TWO).client, lambda _: None)
    line.send(encode_peer(PeerHello(1, 1, VOLUME, TWO, purpose)), (), 10)
    line.receive(4096, 0)
    return line


def raw_send(line: BlockingConnection, words: bytes) -> None:
    """Send bytes that are no frame."""
    line.allow(10)
    line._send(words)


def until_it_ends(line: BlockingConnection) -> int:
    """How many frames come before it hangs up."""
    count = 0
    line.allow(10)
    while True:
        try:
            line.receive(1 << 20, 1 << 22)
        except Unreachable as end:
            if "in time" in str(end):
                raise AssertionError("it does not hang up") from end
            return count
        count += 1


@pytest.mark.parametrize("purpose", list(Purpose)[:3])
async def test_frames_of_a_mad_member_end_its_connection(cluster: Cluster, purpose: Purpose) -> None:
    """Wrong magic, wrong checksum, lengths over the bound, bodies that are nothing: whatever the purpose."""
    draw = random.Random(purpose)
    bodies = [
        b"",
        b"\xc1",
        draw.randbytes(300),
        msgspec.msgpack.encode([99, 1]),
        msgspec.msgpack.encode({}),
        b"\x91" * 60_000,
    ]
    words = [encode_header(1, len(body), 0) + body for body in bodies]
    words += [
        draw.randbytes(4096),
        encode_header(1, 1 << 31, 0),
        encode_header(1, 4, 1 << 31),
        encode_header(1, 64, 0)[:-1] + b"?",
    ]
    async with one_and_two(cluster) as (one, _):
        for said in words:

            def attack(said: bytes = said) -> int:
                with closing(member(cluster, one, purpose)) as line:
                    with suppress(OSError):
                        raw_send(line, said)
                    return until_it_ends(line)

            assert await trio.to_thread.run_sync(attack) == 0


@pytest.mark.slow
async def test_wild_values_in_every_request_are_answered_or_end_the_connection(
    cluster: Cluster, brick: BrickDirectory
) -> None:
    """Every tag with every kind of value, on calls and on a brick that is there: nothing gets out of the gateway."""
    draw = random.Random(5)
    values: list[object] = [
        *(0, 1, -1, 7, 1 << 40, (1 << 64) - 1, b"", b"v" * 16, b"x" * 5000, "t", None, True, [], [1], [[1, b"a"]]),
    ]

    def drawn(purpose: Purpose) -> tuple[bytes, bytes]:
        tag, fields = draw.randrange(1, 12), [draw.choice(values) for _ in range(draw.randrange(6))]
        if purpose is Purpose.BRICKS and draw.random() < 0.9:
            numbers = [draw.choice([0, 1, -1, 1 << 40, -(1 << 63), (1 << 64) - 1]) for _ in range(4)]
            tag, fields = draw.randrange(1, 9), [BRICK, brick.uuid, *numbers]
        body, payload = msgspec.msgpack.encode([tag, *fields]), draw.randbytes(draw.choice([0, 10, 5000]))
        return body, payload if purpose is Purpose.BRICKS else b""

    def attack(served: Served, purpose: Purpose) -> None:
        with ExitStack() as lines:
            line = lines.enter_context(closing(member(cluster, served, purpose)))
            for number in range(size(80, 300)):
                body, payload = drawn(purpose)
                try:
                    line.allow(10)
                    line._send(encode_header(number, len(body), len(payload)) + body + payload)
                    line.receive(1 << 20, 1 << 22)
                except (DwError, OSError):
                    lines.close()
                    line = lines.enter_context(closing(member(cluster, served, purpose)))

    async with one_and_two(cluster) as (one, _):
        one.office.bricks[BRICK] = brick
        for purpose in (Purpose.CALLS, Purpose.BRICKS):
            with trio.fail_after(60):
                await trio.to_thread.run_sync(attack, one, purpose)
        brick.probe()
        assert list(brick.list_shards()) == []


async def test_strangers_push_out_only_each_other(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who connects and says nothing loses its place to the next; a member gets in all the time."""
    monkeypatch.setattr(server, "PEER_STRANGERS_MAX", 4)
    async with one_and_two(cluster) as (one, two):
        crowd = [await trio.to_thread.run_sync(plain, one) for _ in range(20)]
        for connection in crowd[:10]:
            connection.settimeout(2)  # far less than a greeting may take
            assert await trio.to_thread.run_sync(ends, connection)
        (await dial(PeerEndpoint(ONE, one.address), cluster.node(TWO), Purpose.RAFT)).close()
        assert ONE in two.links.connected()
        for connection in crowd[10:]:
            connection.close()


async def test_silence_before_the_greeting_is_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before TLS, after it, and within the greeting."""
    monkeypatch.setattr(server, "_GREETING_S_MAX", 0.3)
    async with one_and_two(cluster) as (one, _):
        silent = await trio.to_thread.run_sync(plain, one)
        assert await trio.to_thread.run_sync(ends, silent)

        def after_tls(words: bytes) -> int:
            line = BlockingConnection(one.address, "it", cluster.node(TWO).client, lambda _: None)
            raw_send(line, words)
            return until_it_ends(line)

        assert await trio.to_thread.run_sync(after_tls, b"") == 0
        assert await trio.to_thread.run_sync(after_tls, encode_header(0, 30, 0)) == 0


# -- A peer that stalls ------------------------------------------------------------------------------------------------


@asynccontextmanager
async def frozen() -> AsyncIterator[str]:
    """A port that takes connections and says nothing, as a process that was stopped."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


async def test_a_port_that_says_nothing_costs_a_bounded_time(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A dial ends; calls that wait for it end, and the next fail at once."""
    monkeypatch.setattr(peer_dialer, "DIAL_S_MAX", 0.3)
    async with frozen() as address, linking(cluster.node(TWO), {ONE: address}) as two:
        failure = await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 60))
        assert isinstance(failure, Unreachable)
        assert "did not respond" in str(failure)
        began = trio.current_time()
        await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 60))
        assert trio.current_time() - began < 0.2


class Relay:
    """A way between two nodes that can be cut without a word, as a cable."""

    def __init__(self, target: str) -> None:
        self._host, _, port = target.partition(":")
        self._port = int(port)
        self.open = trio.Event()
        self.open.set()
        self.address = ""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Relay."""
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.address = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        await trio.serve_listeners(self._relay, listeners, task_status=task_status)  # type: ignore[arg-type]

    async def _relay(self, near: trio.SocketStream) -> None:
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            far = await trio.open_tcp_stream(self._host, self._port)
            async with far, near, trio.open_nursery() as nursery:
                nursery.start_soon(self._pump, near, far, nursery.cancel_scope.cancel)
                nursery.start_soon(self._pump, far, near, nursery.cancel_scope.cancel)

    async def _pump(self, source: trio.SocketStream, sink: trio.SocketStream, end: Callable[[], None]) -> None:
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            while data := await source.receive_some(65536):
                await self.open.wait()
                await sink.send_all(data)
        end()


def beat(number: int) -> Message:
    """A message with a number."""
    return Heartbeat(TWO, ONE, Term(1), LogIndex(number))


async def test_a_stalled_peer_costs_bounded_memory_and_no_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outbox fills up, what does not fit is dropped and said, and sending never waits; later all goes on."""
    monkeypatch.setattr(peer_connections, "_OUTBOX_BYTES_MAX", 1 << 20)
    async with serving(cluster, ONE) as one, trio.open_nursery() as nursery:
        relay = Relay(one.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            await two.until(lambda: ONE in two.links.connected())
            relay.open = trio.Event()
            entry = beat(1)
            began = trio.current_time()
            for _ in range(3000):
                two.links.send([entry] * 100)
                if two.unreachable:
                    break
                await trio.lowlevel.checkpoint()
            assert two.unreachable
            assert trio.current_time() - began < 10
            line = two.links._links[ONE].raft
            assert line._stream is not None
            assert line._stream.waiting_bytes < (1 << 20) + 100
            relay.open.set()
            await two.until(lambda: line._stream is not None and line._stream.waiting_bytes == 0)
            two.links.send([beat(77)])
            await one.office.until(lambda: bool(one.office.heard) and one.office.heard[-1] == beat(77))
        nursery.cancel_scope.cancel()


async def test_calls_that_a_peer_does_not_take_are_bounded_in_bytes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Few calls may be long: what the peer has not read fills the outbox, and then each is refused at once."""
    monkeypatch.setattr(peer_connections, "_OUTBOX_BYTES_MAX", 4 << 20)
    long = AdminCall("x", bytes(1 << 20))
    answers: list[object] = []
    async with serving(cluster, ONE) as one, trio.open_nursery() as nursery:
        relay = Relay(one.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            line = two.links._links[ONE].calls
            for _ in range(100):
                two.links.call(ONE, long, lambda answer, _: answers.append(answer), 60)
            assert [type(answer) for answer in answers] == [Overloaded] * 96  # before there is a connection, too
            await two.until(lambda: len(answers) == 100)
            relay.open = trio.Event()
            for _ in range(300):
                two.links.call(ONE, long, lambda answer, _: answers.append(answer), 60)
                await trio.lowlevel.checkpoint()
            assert len(answers) > 200  # the others are in the sockets' buffers
            assert all(isinstance(answer, Overloaded) for answer in answers[100:])
            assert line._stream is not None
            assert line._stream.waiting_bytes < (5 << 20) + 100
            taken = 400 - len(answers)
            relay.open.set()
            await two.until(lambda: len(answers) == 400)
            assert sum(not isinstance(answer, DwError) for answer in answers) == 4 + taken
        nursery.cancel_scope.cancel()


async def test_a_connection_without_a_word_is_hung_up_on(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A half-open one: calls wait and nothing comes, though the system says that it is connected."""
    monkeypatch.setattr(peer_connections, "_STALLED_S", 0.3)
    async with serving(cluster, ONE) as one, trio.open_nursery() as nursery:
        relay = Relay(one.address)
        await nursery.start(relay.run)
        async with linking(cluster.node(TWO), {ONE: relay.address}) as two:
            assert await two.links.ask(ONE, AskStateHash(LogIndex(1)), 5) == (StateHash(b"hash of 1"), b"")
            relay.open = trio.Event()
            since = two.links.states()[ONE].since
            assert isinstance(await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 0.1)), Unreachable)
            assert ONE in two.links.connected()
            long = "did not respond in time|the connection was lost"
            failure = await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 0.5))
            assert re.search(long, str(failure))
            await two.until(lambda: ONE not in two.links.connected())
            assert two.links.states()[ONE].since == since  # Raft's own line has nothing to wait for
            relay.open.set()
            await two.until(lambda: ONE in two.links.connected())
            assert await two.links.ask(ONE, AskStateHash(LogIndex(2)), 5) == (StateHash(b"hash of 2"), b"")
        nursery.cancel_scope.cancel()


async def test_too_many_calls_at_once_are_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound is said at once; those that were taken are answered."""
    monkeypatch.setattr(peer_connections, "_CALLS_MAX", 100)
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        one.office.hold = trio.Event()
        answers: list[object] = []
        for number in range(150):
            two.links.call(ONE, AdminCall(str(number), b""), lambda answer, _: answers.append(answer), 10)
        assert [type(answer).__name__ for answer in answers] == ["Overloaded"] * 50
        one.office.hold.set()
        await two.until(lambda: len(answers) == 150)
        assert sum(isinstance(answer, DwError) for answer in answers) == 50
