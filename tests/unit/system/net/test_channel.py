"""Receiving large payloads outside the event loop."""

from contextlib import closing
from unittest.mock import Mock

import trio

from dwd.model.units import MIB
from dwd.system.net import channel


async def test_a_thread_receives_a_large_payload_and_does_not_wait_for_a_stalled_sender(monkeypatch):
    monkeypatch.setattr(channel, "_fill", fill := Mock(wraps=channel._fill))
    (own, sender), space = trio.socket.socketpair(), memoryview(bytearray(2 * MIB))
    with closing(channel.Channel(trio.SocketStream(own), lambda: None)) as receiver:
        with sender:
            await sender.send(b"start")
            assert space[: await receiver.receive_into(space)] == b"start"
        assert fill.called
        assert await receiver.receive_into(space) == 0
