"""The send queue of a socket. What fits is written immediately, and a background task writes the rest.

Messages that no caller waits for may be coalesced briefly, because a system call and a receiver wakeup for each would
dominate the cost of a small change, and in a cluster each batch also costs a Raft round and a sync on every node. A
batch stays open while messages keep arriving, up to a limit of size and age. Order is always preserved.
"""

import socket
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final

import trio

_BUFFERS_MAX: Final = 512  # per vectored write; IOV_MAX is 1,024
_GATHERED_MAX: Final = 64  # coalesced messages are sent at this count,
_GATHERING_S_MAX: Final = 0.02  # when the first is this old,
_PAUSE_S: Final = 0.002  # or this long after the last, so that an admin command does not overtake a preceding mkdir


class SendQueue:
    """The send queue of one connection. Its size is bounded by the engine's limits on outstanding calls."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._unsent: deque[bytes | memoryview] = deque()
        self._wanted = trio.Event()
        self._gathered: list[bytes | memoryview] = []
        self._gathering = trio.Event()
        self._first_at = self._last_at = 0.0  # when the first and the last of `_gathered` were queued

    def gather(self, buffer: bytes | memoryview) -> None:
        """Queue a buffer to be sent shortly with later ones. Raises OSError if the connection is lost."""
        self._last_at = trio.current_time()
        if not self._gathered:
            self._first_at = self._last_at
        self._gathered.append(buffer)
        if len(self._gathered) >= _GATHERED_MAX:
            self.send(())
        else:
            self._gathering.set()

    async def run_gathering(self) -> None:
        """Send coalesced buffers until cancelled. Raises OSError if the connection is lost."""
        while True:
            await self._gathering.wait()
            due = min(self._last_at + _PAUSE_S, self._first_at + _GATHERING_S_MAX)
            if due > trio.current_time():
                await trio.sleep_until(due)  # later buffers may have postponed it by then
            else:
                self._gathering = trio.Event()
                self.send(())

    def send(self, buffers: Sequence[bytes | memoryview]) -> None:
        """Write as much as the socket accepts now, and leave the rest to `run`.

        Raises:
            OSError: the connection is lost.
        """
        if self._gathered:
            buffers, self._gathered = (b"".join(self._gathered), *buffers), []
        if self._unsent:
            self._unsent.extend(buffers)
            return
        if not buffers:
            return
        try:
            sent = self._connection.sendmsg(buffers[:_BUFFERS_MAX])
        except BlockingIOError:
            sent = 0
        for buffer in buffers:
            if sent >= len(buffer):
                sent -= len(buffer)
                continue
            self._unsent.append(memoryview(buffer)[sent:])
            sent = 0
        if self._unsent:
            self._wanted.set()

    async def run(self) -> None:
        """Write queued data as the socket accepts it, until cancelled.

        Raises:
            OSError, ClosedResourceError: the connection is lost.
        """
        while True:
            await self._wanted.wait()
            while self._unsent:
                await trio.lowlevel.wait_writable(self._connection)
                try:
                    self._drop(self._connection.sendmsg(list(islice(self._unsent, _BUFFERS_MAX))))
                except BlockingIOError:
                    continue
            self._wanted = trio.Event()

    def _drop(self, sent: int) -> None:
        while sent:
            first = self._unsent[0]
            if sent < len(first):
                self._unsent[0] = memoryview(first)[sent:]
                return
            self._unsent.popleft()
            sent -= len(first)
