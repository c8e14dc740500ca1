"""With hostile or broken clients, the daemon survives, its memory stays bounded, and others are served."""

import random
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec
import pytest

from dwd.codec.frame import HEADER_BYTES, encode_header
from dwd.model.ids import ROOT, InodeNumber, RequestNumber
from dwd.model.limits import CONNECTIONS_MAX
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import MakeNode
from dwd.wire.messages import (
    Changed,
    Entries,
    Found,
    GetInode,
    Lookup,
    Mutate,
    Read,
    ReadDirectory,
    Recall,
    Recalled,
    Welcome,
)
from tests.harness.sizes import size
from tests.harness.time_limits import time_limit
from tests.integration.daemon import Daemon, wait_until
from tests.integration.mount_client import MountClient, Refused, connect, make_file

LATENCY_S_MAX = 5.0  # of a lookup while others misbehave; usually a few ms


@pytest.fixture
def neighbor(daemon: Daemon) -> MountClient:
    """A well-behaved mount. It shares the volume, so that new clients do not wait for a recall."""
    first, second = daemon.client(), daemon.connect()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    first.call(Recalled())
    assert isinstance(second.wait_for_reply(hello).reply, Welcome)
    second.make(b"neighbour")
    return second


@contextmanager
def assert_still_serving(daemon: Daemon, neighbor: MountClient) -> Iterator[None]:
    """Check afterward that the same daemon process still serves the neighbor promptly."""
    pid = daemon.running.pid
    yield
    started = time.monotonic()
    assert neighbor.lookup(b"neighbour") is not None
    assert time.monotonic() - started < time_limit(LATENCY_S_MAX)
    assert daemon.is_alive()
    assert daemon.running.pid == pid


@pytest.mark.long
def test_connections_beyond_the_limit_are_closed(daemon: Daemon, neighbor: MountClient) -> None:
    """Idle connections are evicted, so that a new mount can connect."""
    with assert_still_serving(daemon, neighbor):
        connections = [connect(daemon.data) for _ in range(1000)]
        assert neighbor.lookup(b"neighbour") is not None
        wait_until(lambda: sum(map(_is_closed, connections)) >= 1000 - CONNECTIONS_MAX)
    for connection in connections:
        connection.close()
    wait_until(lambda: _can_connect(daemon))


def _can_connect(daemon: Daemon) -> bool:
    try:
        daemon.connect().close()
    except OSError:
        return False
    return True


def _is_closed(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return connection.recv(1) == b""
    except BlockingIOError:
        return False
    except OSError:
        return True


@pytest.mark.long
@pytest.mark.slow
def test_a_connection_without_a_complete_request_times_out(daemon: Daemon, neighbor: MountClient) -> None:
    """Covers half a header, an occasional byte, and no data at all."""
    with assert_still_serving(daemon, neighbor):
        silent, half, loris = (connect(daemon.data) for _ in range(3))
        half.sendall(encode_header(1, 100, 0)[:10])
        started = time.monotonic()
        loris.sendall(encode_header(1, 1000, 0))
        while not _is_closed(loris) and time.monotonic() - started < time_limit(20):
            loris.sendall(b"d")
            time.sleep(0.2)
        assert time.monotonic() - started < time_limit(15)
        wait_until(lambda: _is_closed(silent) and _is_closed(half), time_limit(5))
        for connection in (silent, half, loris):
            connection.close()


def test_garbage_closes_only_its_own_connection(daemon: Daemon, neighbor: MountClient) -> None:
    """Covers random bytes, wrong checksums, invalid bodies and requests before Hello."""
    rng = random.Random(5)
    valid = bytearray(encode_header(1, 4, 0) + b"\x91\x08\x00\x00")
    pieces = [rng.randbytes(n) for n in (1, 24, 1000, 70_000)]
    for position in range(len(valid)):
        damaged = bytearray(valid)
        damaged[position] ^= 1 << rng.randrange(8)
        pieces.append(bytes(damaged))
    pieces.append(encode_header(1, 3, 0) + b"\x93\x02\x01")
    pieces += [encode_header(1, (1 << 32) - 1, 0), encode_header(1, 0, (1 << 32) - 1)]
    with assert_still_serving(daemon, neighbor):
        for piece in pieces:
            connection = connect(daemon.data)
            connection.sendall(piece)
            if len(piece) < HEADER_BYTES:  # in all other cases, the daemon must close the connection
                connection.shutdown(socket.SHUT_WR)
            connection.settimeout(5)
            with suppress(ConnectionResetError):
                assert connection.recv(100) == b""
            connection.close()


def random_value(rng: random.Random) -> object:
    """Return a random msgpack value, biased toward edge cases."""
    return rng.choice(
        [
            0, 1, 2, 3, -1, 255, 1 << 31, 1 << 32, (1 << 63) - 1, 1 << 63, (1 << 64) - 1, -(1 << 63), 0o100644, 0o40755,
            b"", b"a", b"neighbour", b"a" * 256, b"/", b"\0", b"x" * 70_000, "text", None, True, False, 1.5, [], [[]],
            [1, 2, 3], [[0, 1, 0]], [[0, b"x"]], [[1, [[0, 5, 0]], [[0, b"y"]]]], {}, b"system.posix_acl_access",
        ]
    )  # fmt: skip


@pytest.mark.long
def test_fuzzed_requests_neither_crash_the_daemon_nor_prevent_a_restart(daemon: Daemon, neighbor: MountClient) -> None:
    """Every request gets every kind of value. Accepted ones are applied, and the log stays replayable."""
    rng = random.Random(11)
    arity = {2: 2, 3: 1, 4: 3, 5: 2, 6: 1, 7: 3, 8: 0, 11: 0, 12: 1}
    operations = {1: 8, 2: 3, 3: 2, 4: 2, 5: 6, 6: 8, 7: 5, 8: 2}
    client = daemon.client()
    for number in range(size(600, 3000)):
        if rng.random() < 0.5:
            tag = rng.choice(list(operations))
            inner = [tag, *(random_value(rng) for _ in range(operations[tag]))]
            body = [9, client.number(), 0, inner]
            if rng.random() < 0.1:
                body[rng.choice([1, 2])] = random_value(rng)
        elif rng.random() < 0.3:
            body = [10, client.number(), 0, random_value(rng), False]
        else:
            tag = rng.choice(list(arity))
            body = [tag, *(random_value(rng) for _ in range(arity[tag]))]
        raw = msgspec.msgpack.encode(body)
        try:
            client.socket.sendall(encode_header(number + 1, len(raw), 0) + raw)
            client.wait_for_reply(number + 1)
        except (ConnectionError, BrokenPipeError):
            assert daemon.is_alive(), (body, daemon.log())
            client = daemon.client(client.session, client.next_request)
    daemon.restart()
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_operations_with_extreme_values_leave_a_replayable_log(daemon: Daemon) -> None:
    """The operations decode correctly, so they get past the protocol's type checks."""
    rng = random.Random(13)
    client = daemon.client()
    for i in range(5):
        client.make(b"%d" % i)
    numbers = [0, 1, 2, 3, 4, 7, 1 << 40, (1 << 63) - 1, 1 << 63, -1]
    names = [b"", b"1", b"2", b"new", b"a/b", b"n" * 300, b"."]
    optional = [None, 0, 1, 5, 0o7777, 1 << 44, 1 << 62, -1, -(1 << 62)]
    for number in range(size(500, 2000)):
        n, m = rng.choice(numbers), rng.choice(names)
        operation: list[object] = rng.choice(
            [
                [1, n, m, rng.choice(numbers), rng.choice([0o100644, 0o40755, 0o120777, 0, -1, 1 << 40]), n, n, n, m],
                [2, n, rng.choice(numbers), m],
                [5, n, m, rng.choice(numbers), rng.choice(names), rng.random() < 0.5, rng.random() < 0.3],
                [6, n, *(rng.choice(optional) for _ in range(6)), rng.random() < 0.5],
                [7, n, b"user." + m, rng.choice([b"", b"v", b"w" * 70_000, b"w" * 200_000]), False, False],
                [7, n, b"system.posix_acl_default", rng.randbytes(rng.randrange(60)), False, False],
            ]
        )
        raw = msgspec.msgpack.encode([9, client.number(), client.answered(), operation])
        try:
            client.socket.sendall(encode_header(number + 1, len(raw), 0) + raw)
            client.wait_for_reply(number + 1)
        except (ConnectionError, BrokenPipeError):
            assert daemon.is_alive(), (operation, daemon.log())
            client = daemon.client(client.session, client.next_request)
    daemon.restart()
    daemon.assert_fsck_clean()


@pytest.mark.slow
def test_a_client_that_never_reads_costs_bounded_memory(daemon: Daemon, neighbor: MountClient) -> None:
    """The client requests gigabytes at once and reads none of the replies."""
    number = neighbor.make(b"big").number
    neighbor.store(number, 0, b"x" * MIB)
    before = daemon.rss_mib()
    greedy = daemon.client()
    greedy.socket.settimeout(1)
    with assert_still_serving(daemon, neighbor):
        try:
            for _ in range(50):
                greedy.send_many([Read(number, 0, MIB)] * 200)
        except TimeoutError:
            pass
        time.sleep(0.5)
        assert daemon.rss_mib() - before < 80
    greedy.close()


@pytest.mark.long
def test_ten_thousand_pipelined_requests_each_get_one_reply(daemon: Daemon, neighbor: MountClient) -> None:
    """Another mount's lookup is not delayed."""
    client = daemon.client()
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8 * MIB)
    requests: list[Mutate | Lookup | GetInode] = []
    for i in range(10_000):
        kind = i % 4
        if kind == 0:
            requests.append(client.mutation(make_file(b"%d" % i)))
        elif kind == 1:
            requests.append(GetInode(ROOT))
        else:
            requests.append(Lookup(ROOT, b"neighbour"))
    correlations: list[int] = []
    with assert_still_serving(daemon, neighbor):
        for start in range(0, 10_000, 500):
            correlations += client.send_many(requests[start : start + 500])
    replies = [client.wait_for_reply(correlation).reply for correlation in correlations]
    assert sum(isinstance(reply, Changed) for reply in replies) == 2500
    assert sum(isinstance(reply, Found) for reply in replies) == 7500
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_a_directory_of_long_links_lists_in_pages(daemon: Daemon) -> None:
    """A page ends before it would exceed the frame size."""
    client = daemon.client()
    target = b"t" * 4000
    for i in range(400):
        client.mutate(MakeNode(ROOT, b"%d" % i, InodeNumber(0), 0o120777, 0, 0, 0, target))
    cookie, names = 0, set()
    while True:
        page = client.call(ReadDirectory(ROOT, cookie, 1024)).reply
        assert isinstance(page, Entries)
        names |= {entry.name for entry in page.entries}
        if page.complete:
            break
        cookie = page.entries[-1].cookie
    assert len(names) == 400


@pytest.mark.long
def test_many_stores_at_once_cost_bounded_memory(daemon: Daemon) -> None:
    """A mount that pipelines segments is read only as fast as they are stored."""
    client = daemon.client()
    number = client.make(b"f").number
    before = daemon.rss_mib()
    data = bytes(4 * MIB)
    waiting = [client.send(client.store_request(number, 0, data), data) for _ in range(24)]
    peak = daemon.rss_mib()
    for correlation in waiting:
        client.wait_for_reply(correlation)
        peak = max(peak, daemon.rss_mib())
    assert peak - before < 130
    with pytest.raises(Refused):
        client.call(Mutate(RequestNumber(1 << 62), RequestNumber(0), make_file(b"x")))
