"""The order in which calls leave a mount whose credit or socket is exhausted."""

import socket
from types import SimpleNamespace

import trio

from dwd.model.units import MIB
from dwd.wire import messages as wire
from dwd.wire.request_classes import CREDITS, RequestClass
from dwfs.client.calls import Calls
from dwfs.client.credits import Credits
from dwfs.client.send_queue import SendQueue
from dwfs.client.timeout_policy import TimeoutPolicy

STORE = wire.Store(1, 0, (), durable=False)


class Connection:
    def __init__(self):
        self.sent = []
        self.credits = Credits(SimpleNamespace(send=self.sent.append))
        self.calls = Calls(TimeoutPolicy(30), withdraw=self.credits.withdraw)

    def send(self, request, *payload):
        call = self.calls.add(request, payload, no_timeout=False)
        self.credits.send(call)
        return call


async def test_an_abandoned_call_keeps_its_credit_until_the_reply_and_is_not_sent_late():
    connection = Connection()
    first, *_, dropped, last = (connection.send(STORE) for _ in range(CREDITS[RequestClass.WRITE_BACK].requests + 2))
    connection.sent.clear()
    first.forget()
    dropped.forget()
    assert connection.sent == []
    connection.credits.answered(first.correlation)
    assert connection.sent == [last.buffers]


async def test_small_changes_stay_behind_write_back_that_lacks_bytes_and_reads_do_not():
    connection, segment = Connection(), bytes(8 * MIB)
    stores = [connection.send(STORE, segment) for _ in range(CREDITS[RequestClass.WRITE_BACK].bytes // len(segment))]
    connection.sent.clear()
    small, barrier, read = map(connection.send, (STORE, wire.Barrier(), wire.Read(2, 0, 1)))
    connection.credits.answered(stores[0].correlation)
    assert [sent[0] for sent in connection.sent] == [call.buffers[0] for call in (read, stores[-1], small, barrier)]


async def test_a_renewal_waits_only_for_the_frame_that_is_being_written():
    ours, theirs = socket.socketpair()
    with ours, trio.socket.from_stdlib_socket(theirs) as daemon:
        ours.setblocking(False)
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        outbox, calls = SendQueue(ours), Calls(TimeoutPolicy(30))
        stores = [calls.add(STORE, [bytes(MIB)], no_timeout=True) for _ in range(3)]
        renewal, connection = calls.add(wire.Renew(), (), no_timeout=False), Credits(outbox)
        for call in (*stores, renewal):
            connection.send(call)
        expected, received = b"".join(b"".join(call.buffers) for call in (stores[0], renewal, *stores[1:])), bytearray()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(outbox.run)
            while len(received) < len(expected):
                received += await daemon.recv(MIB)
            nursery.cancel_scope.cancel()
    assert received == expected
