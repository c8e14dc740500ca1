"""Tests of how the send queue coalesces messages, on a real socket and a virtual clock."""

import socket
from collections.abc import AsyncIterator

import pytest
import trio
from trio.testing import MockClock

from dwfs.client.send_queue import SendQueue


class Line:
    """A send queue on a socket that keeps the boundaries between writes."""

    def __init__(self, near: socket.socket, far: socket.socket) -> None:
        self.queue = SendQueue(near)
        self._far = far

    async def gather(self, count: int, gap_s: float) -> None:
        """Queue one-byte messages, with a pause after each."""
        for _ in range(count):
            self.queue.gather(b"x")
            await trio.sleep(gap_s)

    def batches(self) -> list[int]:
        """Return the number of messages in each write since the last call."""
        sizes: list[int] = []
        while True:
            try:
                sizes.append(len(self._far.recv(4096)))
            except BlockingIOError:
                return sizes


@pytest.fixture
async def line(nursery: trio.Nursery) -> AsyncIterator[Line]:
    """Return a line whose queue is running."""
    near, far = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with near, far:
        line = Line(near, far)
        nursery.start_soon(line.queue.run_gathering)
        yield line


async def test_a_burst_is_sent_in_full_batches_and_the_rest_after_a_pause(
    line: Line, autojump_clock: MockClock
) -> None:
    """The last message waits no longer than a single one does."""
    await line.gather(150, 0.0002)
    assert line.batches() == [64, 64]
    await trio.sleep(0.0019)
    assert line.batches() == [22]
    await line.gather(1, 0.0021)
    assert line.batches() == [1]


async def test_a_steady_trickle_is_not_held_back_for_long(line: Line, autojump_clock: MockClock) -> None:
    """A batch is sent when its first message is 20 ms old."""
    await line.gather(28, 0.0015)
    assert line.batches() == [14, 14]


async def test_a_request_takes_the_batch_with_it(line: Line, autojump_clock: MockClock) -> None:
    """No caller waits for a batch to fill."""
    await line.gather(5, 0.001)
    line.queue.send([b"request"])
    assert line.batches() == [5 + len(b"request")]
