"""The wire itself: what the figures of links are measured by."""

import socket
import threading
import time

from tests.regions.wires import Wire

MIB = 1 << 20


def test_a_wire_has_a_delay_and_a_rate() -> None:
    """Of all connections together; what goes the other way does not wait for them."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        wire = Wire(server.getsockname()[1], delay_s=0.05, rate=10 * MIB)
        pairs = []
        for _ in range(2):
            caller = socket.create_connection(("127.0.0.1", wire.port))
            pairs.append((caller, server.accept()[0]))
        began = time.monotonic()
        senders = [threading.Thread(target=caller.sendall, args=(bytes(2 * MIB),)) for caller, _ in pairs]
        for sender in senders:
            sender.start()
        back = time.monotonic()
        pairs[0][1].sendall(b"x")
        assert pairs[0][0].recv(1) == b"x"
        assert time.monotonic() - back >= 0.05
        for _, called in pairs:
            left = 2 * MIB
            while left:
                left -= len(called.recv(left))
        assert time.monotonic() - began > 0.4
        wire.end()
        for pair in pairs:
            for one in pair:
                one.close()
