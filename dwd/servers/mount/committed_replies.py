"""Replies that wait until the state that they reveal would survive a takeover (ADR 50)."""

from collections import deque
from collections.abc import Callable
from functools import partial

from dwd.codec.buffer_pool import Buffer


class CommittedReplies:
    """The held output of one connection, in order. `waiting_bytes` counts toward its in-flight limit."""

    def __init__(
        self, when_durable: Callable[[Callable[[], None]], None], send: Callable[[list[Buffer]], None]
    ) -> None:
        self.waiting_bytes = 0
        self._when_durable = when_durable
        self._send = send
        self._buffers: deque[Buffer] = deque()
        self._sent = self._flushed = 0  # buffers since the connection was opened

    def put(self, *buffers: Buffer) -> None:
        """Queue buffers for the next flush()."""
        self._buffers.extend(buffers)
        self.waiting_bytes += sum(map(len, buffers))

    def flush(self) -> None:
        """Send the queued buffers once everything that has been logged so far is committed."""
        if (end := self._sent + len(self._buffers)) > self._flushed:
            self._flushed = end
            self._when_durable(partial(self._release, end))

    def _release(self, end: int) -> None:
        released = [self._buffers.popleft() for _ in range(end - self._sent)]
        self._sent += len(released)
        self.waiting_bytes -= sum(map(len, released))
        self._send(released)
