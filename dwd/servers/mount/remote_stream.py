"""The connection of a mount on another host, on which the daemon sends chunks (dwd.wire.remote_mount)."""

from collections.abc import Callable
from typing import Protocol

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.ports import ByteStream
from dwd.servers.mount.uploads import Uploads
from dwd.wire.remote_mount import CHUNK


class SecuredStream(ByteStream, Protocol):
    """A TLS connection, which its server runs and closes."""

    on_drained: Callable[[], None]  # called each time the send backlog is empty again


@attrs.define(eq=False)
class RemoteStream:
    """A `ByteStream` that sends one chunk for each flush."""

    secured: SecuredStream
    _on_start: Callable[[], None] = lambda: None  # a client that only compares nodes sends nothing
    uploads: Uploads | None = None
    _has_started: bool = False
    _queued: list[Buffer] = attrs.Factory(list)
    _queued_bytes: int = 0

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes queued but not yet sent."""
        return self._queued_bytes + self.secured.waiting_bytes

    async def receive_into(self, space: memoryview) -> int:
        """Receive into `space` and return the byte count, or 0 at EOF. Raises OSError, trio.ClosedResourceError."""
        count = await self.secured.receive_into(space)
        if count and not self._has_started:
            self._has_started = True
            self._on_start()
        return count

    def put(self, *buffers: Buffer) -> None:
        """Queue buffers for the next flush()."""
        self._queued += buffers
        self._queued_bytes += sum(map(len, buffers))

    def flush(self) -> None:
        """Send as much as possible without blocking. Raises OSError."""
        if self._queued_bytes:
            self.secured.put(CHUNK.pack(self._queued_bytes), *self._queued)
            self._queued, self._queued_bytes = [], 0
            self.secured.flush()

    def send_heartbeat(self) -> None:
        """Send an empty chunk, if the client has begun. Raises OSError."""
        if self._has_started:
            self.secured.put(CHUNK.pack(0))
            self.secured.flush()

    async def drained(self) -> None:
        """Wait until the send backlog is below a few MiB."""
        await self.secured.drained()

    async def run(self) -> None:
        """Wait until cancelled; the server sends the backlog."""
        await trio.sleep_forever()

    def close(self) -> None:
        """Discard the queued buffers; the server closes the connection."""
        self._queued, self._queued_bytes = [], 0
