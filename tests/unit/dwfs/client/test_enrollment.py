"""The renewal of a client-only mount's certificate."""

import ssl
from unittest.mock import AsyncMock, Mock

import trio

from dwfs.client import remote


async def test_one_enrollment_serves_all_nodes_after_a_ca_rotation(monkeypatch, autojump_clock):
    async def attach(server, context):
        if context == "old":
            raise ssl.SSLError

    async def enroll(server):
        await trio.sleep(1)
        return "new"

    monkeypatch.setattr(remote, "_attach_with", attach)
    monkeypatch.setattr(remote, "NodeChoice", Mock())
    dialer = remote.RemoteDialer(Mock())
    dialer._context, dialer._enroll = "old", AsyncMock(side_effect=enroll)
    async with trio.open_nursery() as nursery:
        for server in range(5):
            nursery.start_soon(dialer._attach, server)
    assert dialer._enroll.await_count == 1
