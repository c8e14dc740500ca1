"""Small reads from remote bricks that wait in the event loop, because a thread handoff costs more than they do."""

from abc import ABC, abstractmethod
from typing import Protocol

from dwd.codec.buffer_pool import Buffer
from dwd.ec.layout import ShardRange
from dwd.model.ids import SegmentId


class SentRead(Protocol):
    """A read whose request has been sent. `finish` must be called exactly once."""

    async def arrival(self) -> None:
        """Wait until `finish` will not block."""

    def finish(self) -> Buffer:
        """Return the verified data. Blocks unless `arrival` has returned. Raises as `Brick.read` does."""


class RemoteReads(ABC):
    """A brick that is read over the network."""

    @abstractmethod
    def send_read(self, segment: SegmentId, part: ShardRange) -> SentRead | None:
        """Send a read request without blocking. Return None if the read must be made in a thread."""
