"""The shards that this node has fetched and decoded for its own bricks, at the request of a leader.

Preparing a shard changes nothing, so the leader can abandon it when a source is slow. The write that follows is an
ordinary one, and its failures and latency are those of the target brick alone.
"""

import errno
import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

from dwd.codec.buffer_pool import REBUILT, STAGED
from dwd.ec.segment_image import ShardImage
from dwd.model.errors import BadRequest, BrickFault
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import SHARDS_MAX, STORED_BYTES_MAX
from dwd.model.segment import Segment
from dwd.ports import Brick
from dwd.storage.segments.shard_builder import ShardBuilder, Source

_BUILDS_MAX: Final = 12  # each has a segment in memory; further ones wait
_WAIT_S_MAX: Final = 4.0
_KEPT_MAX: Final = 32  # further requests are declined
_KEPT_S: Final = 30.0
_DIGEST_BYTES: Final = 32
_TRANSFORM_BYTES_MIN: Final = 5


class PreparedShards:
    """The shards that await their writes. All methods are thread-safe."""

    def __init__(self, volume: VolumeId, find_source: Callable[[BrickId], Brick | None]) -> None:
        self._volume = volume
        self._find_source = find_source
        self._builds = threading.Semaphore(_BUILDS_MAX)
        self._images: dict[tuple[BrickId, SegmentId, ShardIndex], tuple[float, ShardImage]] = {}

    def prepare(self, target: BrickId, segment: Segment, index: ShardIndex, indexes: Sequence[ShardIndex]) -> bool:
        """Build a shard from the shards with these indexes, and return whether that worked. Blocks."""
        is_copy = tuple(indexes) == (index,)
        if not _is_valid(segment, {index, *indexes}, 1 if is_copy else len(indexes) + 1):
            raise BadRequest(f"segment {segment.id:016x} has no shard {index} that shards {indexes} could rebuild")
        self.expire()
        sources = [Source(i, brick) for i in indexes if (brick := self._find_source(segment.bricks[i])) is not None]
        is_possible = len(sources) == (1 if is_copy else segment.protection.k) and len(self._images) < _KEPT_MAX
        if not (is_possible and self._builds.acquire(timeout=_WAIT_S_MAX)):
            return False
        try:
            parts = (sources, [], []) if is_copy else ([], [index], sources)
            builder = ShardBuilder(self._volume, segment, *parts)
            scratch = REBUILT.take(builder.scratch_bytes)
            if images := builder.perform(scratch):
                header, body = images[index]
                copy = STAGED.lend(len(body))
                copy[:] = body
                self._images[target, segment.id, index] = monotonic(), (header, copy)
            REBUILT.give_back(scratch)
        finally:
            self._builds.release()
        return bool(images)

    def write(self, brick: Brick, segment: SegmentId, index: ShardIndex) -> None:
        """Store a prepared shard. Blocks. Raises BrickFault, NoSpace."""
        prepared = self._images.pop((brick.id, segment, index), None)
        if prepared is None:
            text = f"shard {segment:016x}.{index} has not been prepared for brick {brick.id}, or has expired"
            raise BrickFault(text) from OSError(errno.EHOSTUNREACH, text)  # this cause does not count against the disk
        brick.write_shard(segment, index, prepared[1])

    def expire(self) -> None:
        """Drop the shards that their leader has abandoned."""
        for key, (prepared_at, _) in self._images.copy().items():
            if monotonic() - prepared_at > _KEPT_S:
                self._images.pop(key, None)


def _is_valid(segment: Segment, indexes: set[ShardIndex], count: int) -> bool:
    protection, transform_bytes = segment.protection, len(segment.descriptor) - _DIGEST_BYTES
    return (
        0 < protection.k <= protection.width == len(segment.bricks) <= SHARDS_MAX
        and len(indexes.intersection(range(protection.width))) == len(indexes) == count
        and (transform_bytes == 0 or transform_bytes >= _TRANSFORM_BYTES_MIN)
        and 0 < segment.stored_length <= STORED_BYTES_MAX
        and segment.id >= 0
    )
