"""The order in which a busy node serves the connections that wait for it."""

import socket
from contextlib import ExitStack, closing

import trio

from dwd.system.net import peer_listener
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, Cluster


async def test_the_newest_client_that_still_waits_is_served_first(tmp_path, monkeypatch):
    monkeypatch.setattr(peer_listener, "_WAITING_MAX", 4)
    with ExitStack() as stack, trio.fail_after(HANG_S):
        async with peer_listener.open_peer_listener("127.0.0.1", 0, Cluster(tmp_path).node(ONE)) as listener:

            def connect():
                return stack.enter_context(socket.create_connection(("127.0.0.1", listener.port), timeout=5))

            async def is_next(client):
                with closing(await listener.accept()) as stream:
                    return stream.remote == f"127.0.0.1 port {client.getsockname()[1]}"

            oldest, older, newest, abandoned = (connect() for _ in range(4))
            abandoned.sendall(b"hello")
            abandoned.close()
            assert await is_next(newest)
            *_, newest = (connect() for _ in range(3))
            assert await is_next(newest)
            assert oldest.recv(1) == b"", "too many were waiting"
        assert older.recv(1) == b"", "the listener has closed"
