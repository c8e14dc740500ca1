"""Shards of segments that the metadata know nothing of are set aside, and come back when they do.

Rules: the brick keeps them, on whichever node it is. Where its node is too old for that, they stay where they are.
"""

from collections.abc import Callable
from functools import partial

from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.services.bricks.brick_calls import BrickCalls
from dwd.services.bricks.bricks import Bricks
from dwd.services.timing.leisure import Leisure


class ShardsAside:
    """Of all bricks."""

    def __init__(self, bricks: Bricks, calls: BrickCalls) -> None:
        self._bricks = bricks
        self._calls = calls

    async def put(self, segment: SegmentId, index: ShardIndex, number: BrickId) -> bool:
        """Take a shard out of sight; False: it stays, for its brick is not here, or cannot. Raises BrickFault."""
        brick = self._bricks.find(number)
        return brick is not None and await self._calls.remove(brick, partial(brick.set_aside, segment, index))

    async def take_back(self, number: BrickId, record_of: Callable[[SegmentId], Segment | None]) -> None:
        """Those of a brick that records name there now. Raises BrickFault."""
        brick = self._bricks.find(number)
        if brick is None:
            return
        back, leisure = 0, Leisure()
        for id_, index in await self._calls.call(brick, lambda: list(brick.list_aside())):
            segment = record_of(id_)
            if segment is not None and segment.bricks[index : index + 1] == (number,):
                back += await self._calls.call(brick, partial(brick.take_back, id_, index, segment.digest))
            await leisure.rest()
        if back:
            self._bricks.renew(number)  # the healer may have given their segments up
