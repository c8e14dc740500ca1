"""Heartbeats on the connection of a client-only mount."""

from unittest.mock import Mock

import trio

from dwd.model.errors import Unreachable
from dwd.servers.peer.remote_mounts import serve_while


async def test_heartbeats_continue_until_a_slow_check_fails(autojump_clock):
    async def check():
        await trio.sleep(3.5)
        raise Unreachable("there is no leader")

    stream = Mock()
    await serve_while(stream, trio.sleep_forever, check)
    assert stream.send_heartbeat.call_count == 4
