"""The admin gateway over a real Unix socket, with a few stub handlers."""

import os
import socket
from pathlib import Path
from typing import NoReturn

import msgspec
import pytest
import trio
import trio.testing

from dwd.cli.admin_client import NotRunning, open_admin
from dwd.codec.frame import FrameReader, encode_header
from dwd.model.credentials import Peer
from dwd.model.identity import Role
from dwd.servers.admin import server
from dwd.servers.admin.server import AdminGateway, ShowProgress, bind
from dwd.system.net.unix_listener import open_listener, peer_of
from dwd.system.runtime.stall_timeout import TIMEOUT_S, StallTimeout
from dwd.wire.admin.protocol import (
    CALL_BYTES_MAX,
    AuditRecord,
    Failed,
    Progress,
    Result,
    decode_reply,
    encode_call,
)
from dwd.wire.admin.registry import (
    FSCK,
    STATISTICS,
    STATUS,
    STOP,
    FsckRequest,
    StatisticsRequest,
    StatusRequest,
    StopRequest,
)
from dwd.wire.admin.reports import FsckReport, StatisticsReport
from tests.harness.time_limits import HANG_S, time_limit
from tests.unit.servers.admin.stub_server import SOCKET, connect, running, statistics


async def test_a_connection_carries_many_calls(tmp_path: Path) -> None:
    """Pipelined calls are answered in order with their own correlation ids, and each is audited."""
    async with running(tmp_path) as node, connect(tmp_path) as client:
        for number in range(1, 21):
            await client.send(number, statistics())
        replies = await client.answers(20)
    assert [correlation for correlation, _ in replies] == list(range(1, 21))
    assert all(isinstance(reply, Result) for _, reply in replies)
    expected = AuditRecord(42, os.getuid(), os.getpid(), "statistics", STATISTICS.audit, "ok")
    assert node.audit == [expected] * 20


async def test_errors_are_returned_as_codes_and_keep_the_connection_open(tmp_path: Path) -> None:
    """Covers a refusal, an unknown command, invalid arguments and an oversized report."""
    wrong = msgspec.msgpack.encode([1, 1, "statistics", {"component": 7}])
    async with running(tmp_path) as node, connect(tmp_path) as client:
        await client.send(1, statistics("busy"))
        await client.send(2, encode_call(STATUS, StatusRequest()))
        await client.send(3, wrong)
        await client.send(4, statistics("huge"))
        await client.send(5, statistics())
        replies = [reply for _, reply in await client.answers(5)]
    codes = [reply.code for reply in replies if isinstance(reply, Failed)]
    assert codes == ["data-busy", "unknown-verb", "bad-request", "reply-too-large"]
    assert isinstance(replies[4], Result)
    assert [record.outcome for record in node.audit[:3]] == codes[:3]


@pytest.mark.parametrize(("uid", "owner", "allowed"), [(1000, 0, False), (0, 1000, True), (1000, 1000, True)])
async def test_only_root_and_the_owner_may_run_mutating_commands(
    tmp_path: Path, uid: int, owner: int, allowed: bool
) -> None:
    """Other users are limited to read-only commands, and the refusal is audited."""
    async with running(tmp_path, owner_uid=owner, peer=lambda _: Peer(9, uid, 9)) as node, connect(tmp_path) as client:
        node.wait.set()
        await client.send(1, statistics())
        await client.send(2, encode_call(STOP, StopRequest()))
        (_, observed), (_, stopped) = await client.answers(2)
    assert isinstance(observed, Result)
    assert isinstance(stopped, Result) is allowed
    if isinstance(stopped, Failed):
        assert stopped.code == "not-permitted"
        assert [(audit.uid, audit.command, audit.outcome) for audit in node.audit][1] == (uid, "stop", "not-permitted")


def call_as_nobody(directory: Path, result: socket.socket) -> NoReturn:
    """In a forked child, drop root, send a stop call and pass the raw reply back to the parent."""
    code = 1
    try:
        os.chdir(directory)  # the parent directories may be accessible only to root
        os.setgid(65534)
        os.setuid(65534)
        caller = socket.socket(socket.AF_UNIX)
        caller.connect(SOCKET)
        body = encode_call(STOP, StopRequest())
        caller.sendall(encode_header(1, len(body), 0) + body)
        result.sendall(caller.recv(4096))
        code = 0
    finally:
        os._exit(code)


@pytest.mark.skipif(os.getuid() != 0, reason="changing the uid requires root")
async def test_the_caller_is_identified_by_its_peer_credentials(tmp_path: Path) -> None:
    """Uses the real SO_PEERCRED: a process that dropped root is not treated as root."""
    async with running(tmp_path) as node:
        os.chmod(tmp_path, 0o711)
        os.chmod(tmp_path / SOCKET, 0o666)
        ours, theirs = socket.socketpair()
        child = os.fork()
        if child == 0:
            call_as_nobody(tmp_path, theirs)
        theirs.close()
        async with trio.SocketStream(trio.socket.from_stdlib_socket(ours)) as stream:
            raw = await stream.receive_some()
        _, status = await trio.to_thread.run_sync(os.waitpid, child, 0)
        assert status == 0
    (frame,) = received_frames(raw)
    reply = decode_reply(frame)
    assert isinstance(reply, Failed)
    assert reply.code == "not-permitted"
    assert (node.audit[0].uid, node.audit[0].pid) == (65534, child)


def received_frames(raw: bytes) -> list[bytes]:
    """Return the bodies of the complete frames in `raw`."""
    reader = FrameReader()
    reader.space()[: len(raw)] = raw
    return [frame.body for frame in reader.received(len(raw))]


@pytest.mark.parametrize(
    "raw",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"\0" * 100,
        encode_header(1, CALL_BYTES_MAX + 1, 0),
        encode_header(1, 0, 1),
        encode_header(1, 2**32 - 1, 2**32 - 1),
    ],
)
async def test_a_malformed_stream_closes_only_its_own_connection(tmp_path: Path, raw: bytes) -> None:
    """Garbage and oversized frames close the connection, and the daemon serves the next client."""
    async with running(tmp_path):
        async with connect(tmp_path) as client:
            await client.stream.send_all(raw)
            assert await client.hung_up()
        async with connect(tmp_path) as client:
            await client.send(1, statistics())
            assert len(await client.answers(1)) == 1


async def test_an_unknown_protocol_version_gets_an_error_reply(tmp_path: Path) -> None:
    """A valid frame with an unsupported body gets a reply before the connection is closed."""
    async with running(tmp_path), connect(tmp_path) as client:
        await client.send(1, msgspec.msgpack.encode([1, 99, "status", {}]))
        ((_, reply),) = await client.answers(1)
        assert isinstance(reply, Failed)
        assert "99" in reply.message
        assert await client.hung_up()


@pytest.mark.parametrize("sent", [b"", encode_header(1, 100, 0)[:7], encode_header(1, 100, 0) + b"half"])
async def test_a_slow_caller_is_dropped(tmp_path: Path, autojump_clock: trio.testing.MockClock, sent: bytes) -> None:
    """A connection that delivers no complete call is closed after the idle timeout, wherever it stalled."""
    async with running(tmp_path), connect(tmp_path) as client:
        await client.stream.send_all(sent)
        started = trio.current_time()
        assert await client.hung_up()
        assert trio.current_time() - started == pytest.approx(server.IDLE_S_MAX)


async def test_a_caller_that_does_not_read_is_dropped(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Replies accumulate only in the socket buffer, and the send timeout closes the connection."""
    async with running(tmp_path) as node, connect(tmp_path) as client:

        async def flood() -> None:
            while True:
                await client.send(1, statistics("x" * 10_000))

        started = trio.current_time()
        with pytest.raises(trio.BrokenResourceError):
            await flood()
        assert trio.current_time() - started == pytest.approx(server.SEND_S_MAX)
        assert len(node.audit) < 200


async def test_progress_comes_before_the_result(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A long call reports progress and repeats it as a keepalive; its fault arrives last."""
    async with running(tmp_path) as node, connect(tmp_path) as client:
        await client.send(5, encode_call(FSCK, FsckRequest(metadata_only=True)))
        assert await client.answers(3) == [(5, Progress(1, 2, "shards", "reading"))] * 3
        node.wait.set()
        ((_, last),) = await client.answers(1)
        assert isinstance(last, Failed)
        assert (last.code, last.fault) == ("brick-fault", True)


async def test_a_long_call_is_cancelled_when_its_caller_hangs_up(tmp_path: Path) -> None:
    """The cancellation is recorded in the audit log."""
    async with running(tmp_path) as node:
        async with connect(tmp_path) as client:
            await client.send(1, encode_call(FSCK, FsckRequest()))
            await client.answers(1)
        with trio.fail_after(time_limit(5)):
            await node.cancelled.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert [record.outcome for record in node.audit] == ["hung-up"]


async def test_a_mutating_call_completes_when_its_caller_hangs_up(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        async with connect(tmp_path) as client:
            await client.send(1, encode_call(STOP, StopRequest()))
            await trio.testing.wait_all_tasks_blocked()
        node.wait.set()
        await trio.testing.wait_all_tasks_blocked()
        assert [record.outcome for record in node.audit] == ["ok"]


async def test_a_call_interrupted_by_shutdown_is_audited(tmp_path: Path) -> None:
    async with running(tmp_path) as node, connect(tmp_path) as client:
        await client.send(1, encode_call(STOP, StopRequest()))
        await trio.testing.wait_all_tasks_blocked()
    assert [record.outcome for record in node.audit] == ["interrupted"]


async def test_an_unexpected_exception_propagates_out_of_the_gateway(tmp_path: Path) -> None:
    """Anything but a Refusal or Fault stops the daemon, whose durable state is authoritative."""

    async def broken(_request: StatisticsRequest, _: ShowProgress) -> StatisticsReport:
        raise ZeroDivisionError

    gateway = AdminGateway(
        [bind(STATISTICS, broken)],
        owner_uid=0,
        peer_of=peer_of,
        audit=lambda _: None,
        wall_clock_ns=lambda: 0,
        stall_timeout=StallTimeout(lambda: ""),
        observers=(),
        guards=(),
    )
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with open_listener(tmp_path, SOCKET) as listener, trio.open_nursery() as nursery:
            nursery.start_soon(gateway.run, listener)
            async with connect(tmp_path) as client:
                await client.send(1, statistics())
                await client.hung_up()
                await trio.sleep_forever()


async def test_the_blocking_client_receives_reports_failures_and_progress(tmp_path: Path) -> None:
    """The CLI's client also raises NotRunning when there is no daemon."""
    shown: list[Progress] = []

    def call() -> None:
        with open_admin(tmp_path) as connection:
            assert connection.pid == os.getpid()
            report = connection.call(STATISTICS, StatisticsRequest(component="wal"), shown.append)
            assert report == StatisticsReport(values={"wal.records": 7})
            reply = connection.call(STATISTICS, StatisticsRequest(component="busy"), shown.append)
            assert isinstance(reply, Failed)
            assert reply.code == "data-busy"
            checked = connection.call(FSCK, FsckRequest(), shown.append)
            assert isinstance(checked, FsckReport)
            assert checked.clean

    async with running(tmp_path) as node, trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, call)
        with trio.fail_after(HANG_S):
            while not shown:  # noqa: ASYNC110 - another thread appends
                await trio.sleep(0.01)
        node.wait.set()
    assert shown[0] == Progress(1, 2, "shards", "reading")
    with pytest.raises(NotRunning, match="no daemon"), open_admin(tmp_path):
        pass


async def test_a_stalled_call_times_out_with_the_reason(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """Without a leader, a long call and a mutating call both fail in bounded time; the mutation keeps running."""
    async with running(tmp_path) as node, connect(tmp_path) as client:
        for command, request in ((FSCK, FsckRequest()), (STOP, StopRequest())):
            node.stalled = "nobody leads"
            started = trio.current_time()
            await client.send(1, encode_call(command, request))
            replies = [reply for _, reply in await client.answers(1)]
            while not isinstance(replies[-1], Failed):
                replies += [reply for _, reply in await client.answers(1)]
            failure = replies[-1]
            assert isinstance(failure, Failed)
            assert (failure.code, failure.fault) == ("unreachable", True)
            assert f"{command.name} cannot complete: nobody leads" in failure.message
            assert ("may still take effect" in failure.message) == (command is STOP)
            assert TIMEOUT_S <= trio.current_time() - started < TIMEOUT_S + 2
        assert node.cancelled.is_set()
        node.wait.set()
        await trio.testing.wait_all_tasks_blocked()
    assert [(record.command, record.outcome) for record in node.audit] == [
        ("fsck", "unreachable"),
        ("stop", "unreachable"),
        ("stop", "ok"),
    ]


async def test_mutating_calls_that_outlive_their_timeout_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """A call beyond the limit is cancelled when its caller receives the timeout."""
    monkeypatch.setattr(server, "LEFT_MAX", 2)
    async with running(tmp_path) as node, connect(tmp_path) as client:
        node.stalled = "nobody leads"
        for _ in range(3):
            await client.send(1, encode_call(STOP, StopRequest()))
            assert isinstance((await client.answers(1))[0][1], Failed)
        await trio.testing.wait_all_tasks_blocked()
        assert [record.outcome for record in node.audit] == ["unreachable", "unreachable", "unreachable", "interrupted"]
        node.wait.set()
        await trio.testing.wait_all_tasks_blocked()
        assert [record.outcome for record in node.audit[4:]] == ["ok", "ok"]


async def test_only_the_owner_can_delegate(tmp_path: Path) -> None:
    """An observer cannot borrow an administrator's role, or put a name into the audit log."""

    async def role_of(_: str) -> Role:
        return Role.ADMIN

    async with running(tmp_path, peer=lambda _: Peer(1, 1234, 1), role_of=role_of) as node, connect(tmp_path) as client:
        await client.send(1, encode_call(STATISTICS, StatisticsRequest(), user="admin"))
        await client.answers(1)
    assert [(record.outcome, record.user) for record in node.audit] == [("not-permitted", "")]


async def test_read_only_callers_are_paced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an initial burst, their calls are rate limited."""
    monkeypatch.setattr(server, "_BURST_S", 0.1)
    async with running(tmp_path, peer=lambda _: Peer(pid=1, uid=1234, gid=1234)), connect(tmp_path) as client:
        started = trio.current_time()
        for number in range(40):
            await client.send(number, statistics())
        assert all(isinstance(reply, Result) for _, reply in await client.answers(40))
        assert trio.current_time() - started >= 0.29


async def test_a_slow_client_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An incomplete call is logged as a rejection; an idle connection is not."""
    monkeypatch.setattr(server, "IDLE_S_MAX", 0.2)
    async with running(tmp_path), connect(tmp_path) as idle, connect(tmp_path) as slow:
        await slow.send(1, b"x", claimed=100)
        assert await idle.hung_up()
        assert await slow.hung_up()
        await trio.testing.wait_all_tasks_blocked()
    assert caplog.text.count("slow-client") == 1
