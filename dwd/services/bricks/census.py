"""What lies on a brick, listed a piece at a time and remembered in eight bytes a shard.

A brick of a million shards is common; a set of pairs would take a hundred megabytes for it.
"""

from array import array
from bisect import bisect_left, insort
from collections.abc import AsyncGenerator, Iterator
from itertools import islice
from typing import Final

import trio

from dwd.model.errors import BrickFault, DwError
from dwd.model.ids import SegmentId, ShardIndex
from dwd.ports import Brick
from dwd.services.timing.allowance import allowing

_PIECE: Final = 512  # shards listed in one turn of a worker thread
_PIECE_S_MAX: Final = 30.0  # a disk that works takes less
_BUCKETS: Final = 256


async def shards_on(brick: Brick) -> AsyncGenerator[list[tuple[SegmentId, ShardIndex]], None]:
    """Every shard file of a brick, some at a time; who waits for anything in between closes it.

    Raises BrickFault, also if the disk hangs.
    """
    listing = brick.list_shards()
    while piece := await _piece_of(brick, listing):
        yield piece


async def _piece_of(
    brick: Brick, listing: Iterator[tuple[SegmentId, ShardIndex]]
) -> list[tuple[SegmentId, ShardIndex]]:
    fault: DwError = BrickFault(f"brick {brick.id} has not listed its shards for {_PIECE_S_MAX:.0f} s")
    async with allowing(_PIECE_S_MAX):
        try:
            return await trio.to_thread.run_sync(lambda: list(islice(listing, _PIECE)), abandon_on_cancel=True)
        except DwError as error:  # raised in here, it would be in a group
            fault = error
    raise fault


class Census:
    """The shards that a brick holds."""

    def __init__(self, before: SegmentId) -> None:
        self.before = before  # segments from this id on may have been written since: it says nothing of them
        # The last byte of the id chooses the bucket, so in the bucket its place is free for the index.
        self._buckets = [array("Q") for _ in range(_BUCKETS)]

    def __contains__(self, shard: tuple[SegmentId, ShardIndex]) -> bool:
        bucket = self._buckets[shard[0] % _BUCKETS]
        packed = _packed(*shard)
        place = bisect_left(bucket, packed)
        return place < len(bucket) and bucket[place] == packed

    def misses(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Whether a shard that a record names on the brick is probably not there."""
        return segment < self.before and (segment, index) not in self

    def __len__(self) -> int:
        return sum(map(len, self._buckets))

    def add(self, segment: SegmentId, index: ShardIndex) -> None:
        """A shard has come to the brick since it was listed."""
        if (segment, index) not in self:
            insort(self._buckets[segment % _BUCKETS], _packed(segment, index))

    async def take(self, brick: Brick) -> None:
        """List a brick. Raises BrickFault."""
        buckets: list[array[int]] = [array("Q") for _ in range(_BUCKETS)]
        async for piece in shards_on(brick):
            for segment, index in piece:
                buckets[segment % _BUCKETS].append(_packed(segment, index))
        for number, bucket in enumerate(buckets):
            self._buckets[number] = array("Q", sorted(bucket))


def _packed(segment: SegmentId, index: ShardIndex) -> int:
    return segment - segment % _BUCKETS + index
