"""The send queue of a socket. What fits is written immediately, and a background task writes the rest, in order."""

import socket
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Final

import trio

_BUFFERS_MAX: Final = 512  # per vectored write; IOV_MAX is 1,024
_GATHERED_BYTES: Final = 256 * 1024  # small frames are written together, and an urgent one cannot overtake those


class SendQueue:
    """The send queue of one connection. Its size is bounded by the connection's credits."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._unsent: deque[bytes | memoryview] = deque()  # of the frames that are being written
        self._urgent: deque[Sequence[bytes | memoryview]] = deque()
        self._frames: deque[Sequence[bytes | memoryview]] = deque()
        self._wanted = trio.Event()

    def send(self, buffers: Sequence[bytes | memoryview], *, is_urgent: bool = False) -> None:
        """Write as much of a frame as the socket accepts now, and leave the rest to `run`. Urgent frames go first.

        Raises:
            OSError: the connection is lost.
        """
        if self._unsent:
            (self._urgent if is_urgent else self._frames).append(tuple(buffers))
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
                if not self._unsent:
                    self._gather()
            self._wanted = trio.Event()

    def _gather(self) -> None:
        size = 0
        while size < _GATHERED_BYTES and (frames := self._urgent or self._frames):
            buffers = frames.popleft()
            self._unsent.extend(filter(len, buffers))
            size += sum(map(len, buffers))

    def _drop(self, sent: int) -> None:
        while sent:
            first = self._unsent[0]
            if sent < len(first):
                self._unsent[0] = memoryview(first)[sent:]
                return
            self._unsent.popleft()
            sent -= len(first)
