"""Connection slots of the admin socket: who gets one, and for how long."""

from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.codec.frame import encode_header
from dwd.model.credentials import Peer
from dwd.model.limits import CONNECTIONS_MAX
from dwd.servers.admin import server
from dwd.servers.admin.server import OBSERVERS_MAX
from dwd.wire.admin.protocol import encode_call
from dwd.wire.admin.registry import STOP, StopRequest
from tests.harness.time_limits import HANG_S, time_limit
from tests.unit.servers.admin.stub_server import SOCKET, Client, connect, running, statistics


async def test_connections_are_bounded(tmp_path: Path) -> None:
    """Of 300 idle connections, the first 44 are evicted for the last, and 256 are served."""
    async with running(tmp_path):
        streams = [await trio.open_unix_socket(str(tmp_path / SOCKET)) for _ in range(300)]
        await trio.testing.wait_all_tasks_blocked()
        served = 0
        for stream in streams:
            client = Client(stream)
            with trio.move_on_after(HANG_S):
                try:
                    await client.send(1, statistics())
                    served += len(await client.answers(1))
                except (trio.BrokenResourceError, AssertionError, ConnectionError):
                    pass
            await stream.aclose()
        assert served == CONNECTIONS_MAX
        await trio.testing.wait_all_tasks_blocked()
        async with connect(tmp_path) as client:
            await client.send(1, statistics())
            assert len(await client.answers(1)) == 1


async def test_a_less_privileged_client_cannot_evict_a_more_privileged_one(tmp_path: Path) -> None:
    """Observers evict only each other. Root connected first and is still idle, but is served."""
    uid = 0
    async with running(tmp_path, peer=lambda _: Peer(1, uid, 1)), connect(tmp_path) as root:
        await trio.testing.wait_all_tasks_blocked()
        uid = 1000
        observers = [await trio.open_unix_socket(str(tmp_path / SOCKET)) for _ in range(CONNECTIONS_MAX + 10)]
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(time_limit(5)):
            assert await Client(observers[-OBSERVERS_MAX - 1]).hung_up()
            for client in (root, Client(observers[-OBSERVERS_MAX])):
                await client.send(1, statistics())
                assert len(await client.answers(1)) == 1
        for stream in observers:
            await stream.aclose()


async def test_a_connection_with_a_running_command_is_not_evicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """New connections evict only idle ones. If none is idle, the new connection is closed."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    async with running(tmp_path) as node, connect(tmp_path) as first, connect(tmp_path) as second:
        for client in (first, second):
            await client.send(1, encode_call(STOP, StopRequest()))
        await trio.testing.wait_all_tasks_blocked()
        async with connect(tmp_path) as late:
            assert await late.hung_up()
        node.wait.set()
        for client in (first, second):
            assert len(await client.answers(1)) == 1


async def test_trickling_bytes_does_not_extend_the_idle_timeout(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """Only a complete request resets the timer."""
    async with running(tmp_path), connect(tmp_path) as client:

        async def drip() -> None:
            for byte in encode_header(1, 1000, 0) + bytes(1000):
                await client.stream.send_all(bytes([byte]))
                await trio.sleep(1)

        began = trio.current_time()
        with pytest.raises(trio.BrokenResourceError):
            await drip()
        assert trio.current_time() - began == pytest.approx(server.IDLE_S_MAX, abs=2)
