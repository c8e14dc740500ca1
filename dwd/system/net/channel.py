"""A low-overhead wrapper for a stream socket.

trio's streams yield to the scheduler on every call, even if they need not wait; on a local socket that costs more than
the transfer. Here a receive yields once, and a send does not yield while the socket accepts data. Data that the socket
does not accept is queued, and one task sends it when the socket becomes writable. A thread receives a large
payload, so that the event loop does not copy it.
"""

import select
import socket
from collections import deque
from collections.abc import Callable
from itertools import islice
from time import monotonic
from typing import Final

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.units import MIB

SEND_S_MAX: Final = 30.0  # disconnect a peer that stops reading
_SEND_BUFFER_BYTES: Final = 4 * MIB  # requested size; with less, a stream's reader and writer stall each other
_THREAD_BYTES_MIN: Final = 2 * MIB  # copying less costs the event loop no more than a handoff
_THREAD_S_MAX: Final = 0.05  # then the thread returns what it has, because cancellation waits for it
_BUFFERS_MAX: Final = 512  # per vectored write; IOV_MAX is 1,024


class Channel:
    """One connection. The owner must limit how much it queues; see `waiting_bytes`."""

    def __init__(self, stream: trio.SocketStream, on_drained: Callable[[], None]) -> None:
        """Take over the stream's socket. `on_drained` is called each time the send backlog has drained."""
        self._socket = socket.socket(fileno=stream.socket.detach())
        self._socket.setblocking(False)  # noqa: FBT003 - positional-only API
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        self._on_drained = on_drained
        self._threads = trio.CapacityLimiter(1)  # its own, because hung disks can exhaust the default one
        self._queue: deque[Buffer] = deque()
        self._full = trio.Event()  # replaced when the queue is empty again
        self._drained = trio.Event()  # replaced each time a task has to wait for it
        self.waiting_bytes = 0

    async def receive_into(self, space: memoryview) -> int:
        """Receive into `space` and return the byte count, or 0 at EOF. Raises OSError, ClosedResourceError."""
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            if len(space) >= _THREAD_BYTES_MIN and (count := await self._receive_in_thread(space)):
                return count
            try:
                return self._socket.recv_into(space)
            except BlockingIOError:
                continue

    async def _receive_in_thread(self, space: memoryview) -> int:
        """Return the byte count, or 0 if the event loop must try."""
        try:
            own = self._socket.dup()  # another task may call close()
        except OSError:
            return 0
        with own:
            return await trio.to_thread.run_sync(_fill, own, space, limiter=self._threads)

    def put(self, *buffers: Buffer) -> None:
        """Queue buffers for the next flush()."""
        for buffer in buffers:
            if buffer:
                self._queue.append(buffer)
                self.waiting_bytes += len(buffer)

    def flush(self) -> None:
        """Send as much as the socket accepts now; run() sends the rest. Raises OSError."""
        if not self._full.is_set() and not self._send_now():
            self._full.set()

    async def run(self) -> None:
        """Send backlogged data in the background. Return when the connection fails or closes."""
        while True:
            await self._full.wait()
            try:
                with trio.fail_after(SEND_S_MAX) as timeout:
                    while not self._send_now():
                        await trio.lowlevel.wait_writable(self._socket)
                        timeout.deadline = trio.current_time() + SEND_S_MAX
            except (OSError, trio.ClosedResourceError, trio.TooSlowError):
                return
            self._full = trio.Event()
            self._drained.set()
            self._on_drained()

    async def drained(self) -> None:
        """Wait until nothing remains to be sent."""
        while self.waiting_bytes:
            self._drained = trio.Event()
            await self._drained.wait()

    def _send_now(self) -> bool:
        """Send until the queue is empty (True) or the socket is full (False). Raises OSError."""
        queue = self._queue
        while queue:
            try:
                sent = self._socket.sendmsg(list(islice(queue, _BUFFERS_MAX)))
            except BlockingIOError:
                return False
            self.waiting_bytes -= sent
            if not self.waiting_bytes:
                queue.clear()
                break
            while sent >= len(queue[0]):
                sent -= len(queue.popleft())
            if sent:
                queue[0] = memoryview(queue[0])[sent:]
        return True

    def close(self) -> None:
        """Close the socket. Waiting tasks get ClosedResourceError."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()


def _fill(connection: socket.socket, space: memoryview) -> int:
    """Receive until `space` is full, the stream ends or the time is up, and return the byte count."""
    filled, poll, deadline = 0, select.poll(), monotonic() + _THREAD_S_MAX
    poll.register(connection, select.POLLIN)
    while filled < len(space) and poll.poll(max(0.0, deadline - monotonic()) * 1000):
        if not (count := connection.recv_into(space[filled:])):
            break
        filled += count
    return filled
