"""Who has a place at the admin socket, and for how long."""

from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.codec.frame import encode_header
from dwd.gateways.admin import server
from dwd.gateways.admin.server import OBSERVERS_MAX
from dwd.model.credentials import Peer
from dwd.model.limits import CONNECTIONS_MAX
from dwd.wire.admin.protocol import encode_call
from dwd.wire.admin.registry import STOP, StopRequest
from tests.unit.gateways.admin.test_server import SOCKET, Client, calling, running, statistics


async def test_connections_are_bounded(tmp_path: Path) -> None:
    """Of 300 silent connections the first 44 make room for the last, and 256 are served."""
    async with running(tmp_path):
        streams = [await trio.open_unix_socket(str(tmp_path / SOCKET)) for _ in range(300)]
        await trio.testing.wait_all_tasks_blocked()
        served = 0
        for stream in streams:
            client = Client(stream)
            with trio.move_on_after(5):
                try:
                    await client.send(1, statistics())
                    served += len(await client.answers(1))
                except (trio.BrokenResourceError, AssertionError, ConnectionError):
                    pass
            await stream.aclose()
        assert served == CONNECTIONS_MAX
        await trio.testing.wait_all_tasks_blocked()
        async with calling(tmp_path) as client:
            await client.send(1, statistics())
            assert len(await client.answers(1)) == 1


async def test_who_may_less_takes_no_place_of_who_may_more(tmp_path: Path) -> None:
    """A crowd of observers loses places to its own; root, who came first and is silent still, is served."""
    uid = 0
    async with running(tmp_path, peer=lambda _: Peer(1, uid, 1)), calling(tmp_path) as root:
        await trio.testing.wait_all_tasks_blocked()
        uid = 1000
        crowd = [await trio.open_unix_socket(str(tmp_path / SOCKET)) for _ in range(CONNECTIONS_MAX + 10)]
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(5):
            assert await Client(crowd[-OBSERVERS_MAX - 1]).hung_up()
            for client in (root, Client(crowd[-OBSERVERS_MAX])):
                await client.send(1, statistics())
                assert len(await client.answers(1)) == 1
        for stream in crowd:
            await stream.aclose()


async def test_who_is_being_served_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Newcomers take places of the silent only; if there is none, the newcomer goes."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    async with running(tmp_path) as node, calling(tmp_path) as first, calling(tmp_path) as second:
        for client in (first, second):
            await client.send(1, encode_call(STOP, StopRequest()))
        await trio.testing.wait_all_tasks_blocked()
        async with calling(tmp_path) as late:
            assert await late.hung_up()
        node.wait.set()
        for client in (first, second):
            assert len(await client.answers(1)) == 1


async def test_a_byte_now_and_then_gains_no_time(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """What counts is when the call is whole."""
    async with running(tmp_path), calling(tmp_path) as client:

        async def drip() -> None:
            for byte in encode_header(1, 1000, 0) + bytes(1000):
                await client.stream.send_all(bytes([byte]))
                await trio.sleep(1)

        began = trio.current_time()
        with pytest.raises(trio.BrokenResourceError):
            await drip()
        assert trio.current_time() - began == pytest.approx(server.IDLE_S_MAX, abs=2)
