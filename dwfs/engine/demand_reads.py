"""The small reads that programs are waiting for, to which prefetching gives way."""

import math
from typing import Final

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.ids import InodeNumber
from dwfs.client.client import Client

RECENT_S: Final = 0.02  # about the time that a full read-ahead window occupies the connection
_PAUSE_S: Final = 0.001


class DemandReads:
    """The outstanding and the latest small reads of a mount."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._outstanding = 0
        self._latest = -1  # its handle
        self._latest_at = -math.inf

    async def read(self, fh: int, number: InodeNumber, offset: int, length: int) -> Buffer:
        """Read a range from the daemon. Raises as `Client.read` does."""
        self._outstanding += 1
        try:
            return await self._client.read(number, offset, length)
        finally:
            self._outstanding -= 1
            self._latest, self._latest_at = fh, trio.current_time()

    def compete_with(self, fh: int) -> bool:
        """Return whether another handle is making small reads, which this handle's read-ahead would delay."""
        return self._latest != fh and trio.current_time() < self._latest_at + RECENT_S

    async def until_none(self) -> None:
        """Wait until no small read is outstanding."""
        while self._outstanding:  # noqa: ASYNC110 - an event would cost every read
            await trio.sleep(_PAUSE_S)
