"""Log commands for the brick index and for repairs (ADR 83). They require cluster version BRICK_INDEX."""

from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from dwd.model.ids import BrickId, SegmentId

BATCH_MAX: Final = 256  # moves or changes in one command


class IndexSegments(msgspec.Struct, frozen=True, array_like=True, tag=220):
    """Add the next few hundred segments to the brick index."""


class MigrateSegments(msgspec.Struct, frozen=True, array_like=True, tag=221):
    """Apply MigrateShards to up to 256 segments, skipping those for which it would be refused."""

    moves: tuple[tuple[SegmentId, tuple[BrickId, ...], tuple[BrickId, ...]], ...]  # each with its old and new bricks


class ShardQueue(IntEnum):
    """The queues of table 9."""

    MISSING = 1  # by brick: the segments whose shard is not on it
    DAMAGED = 2  # by shard index: the segments that a read or the scrub has reported
    LEFTOVER = 3  # by brick and shard index: deleted segments whose shard is still on it
    UNCOMPARED = 4  # by brick, with segment 0: it may lack shards that are not queued


class QueueChange(msgspec.Struct, frozen=True, array_like=True):
    """A change to one bitmap of table 9."""

    queue: ShardQueue
    brick: BrickId
    index: int
    run: int
    bitmap: bytes
    is_added: bool


class UpdateShardQueues(msgspec.Struct, frozen=True, array_like=True, tag=222):
    """Apply up to 256 changes to the queues of shards that await repair or removal."""

    changes: tuple[QueueChange, ...]


RepairOperation: TypeAlias = IndexSegments | MigrateSegments | UpdateShardQueues
