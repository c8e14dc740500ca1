"""Shards of segments that the metadata know nothing of are set aside, and come back when they do.

Rules: only a brick of this node keeps them; on any other, or where there is no room, such a shard is deleted.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol, runtime_checkable

from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.ports import Brick
from dwd.services.bricks.brick_calls import BrickCalls
from dwd.services.bricks.bricks import Bricks
from dwd.services.timing.leisure import Leisure


@runtime_checkable
class KeepingBrick(Brick, Protocol):
    """One that can keep shards out of sight for a grace (dwd.adapters.brick_directory)."""

    def set_aside(self, segment: SegmentId, index: ShardIndex) -> bool:
        """False: there is no room for that, and it stays. Blocks."""

    def list_aside(self) -> list[tuple[SegmentId, ShardIndex]]:
        """What was set aside, and may be there yet."""

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Whether it was there, and of the segment with this digest. Blocks. Raises BrickFault."""


class ShardsAside:
    """Of all bricks."""

    def __init__(self, bricks: Bricks, calls: BrickCalls) -> None:
        self._bricks = bricks
        self._calls = calls

    async def put(self, segment: SegmentId, index: ShardIndex, number: BrickId) -> None:
        """Take a shard out of sight, if its brick is here. Raises BrickFault."""
        brick = self._bricks.find(number)
        if brick is not None:
            await self._calls.remove(brick, partial(_put_aside, brick, segment, index))

    async def take_back(self, number: BrickId, record_of: Callable[[SegmentId], Segment | None]) -> None:
        """Those of a brick that records name there now. Raises BrickFault."""
        brick = self._bricks.find(number)
        if not isinstance(brick, KeepingBrick):
            return
        back, leisure = 0, Leisure()
        for id_, index in brick.list_aside():
            segment = record_of(id_)
            if segment is not None and segment.bricks[index : index + 1] == (number,):
                back += await self._calls.call(brick, partial(brick.take_back, id_, index, segment.digest))
            await leisure.rest()
        if back:
            self._bricks.renew(number)  # the healer may have given their segments up


def _put_aside(brick: Brick, segment: SegmentId, index: ShardIndex) -> None:
    if not (isinstance(brick, KeepingBrick) and brick.set_aside(segment, index)):
        brick.remove_shard(segment, index)
