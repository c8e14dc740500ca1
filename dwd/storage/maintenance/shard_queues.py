"""The queues of shards that await repair or removal. Before cluster version 8, they exist only in this process."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice

import attrs

from dwd.model.bitmaps import encode_bitmap, locate
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.ids import BrickId, LogIndex, SegmentId, ShardIndex
from dwd.statemachine.schema.brick_index import read_bitmap
from dwd.statemachine.schema.repair_commands import BATCH_MAX, QueueChange, ShardQueue, UpdateShardQueues
from dwd.statemachine.schema.shard_queue_rows import QueueRow, change_queue, queue_key, queued_bricks, queued_rows
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.storage.metadata.metadata import Metadata


@attrs.frozen(order=True)
class ShardFile:
    """A shard on a specific brick."""

    brick: BrickId
    segment: SegmentId
    index: ShardIndex


def as_rows(shards: Iterable[ShardFile]) -> list[QueueRow]:
    """Combine shards into the rows of a queue."""
    bitmaps = defaultdict[tuple[BrickId, ShardIndex, int], int](int)
    for shard in shards:
        run, bit = locate(shard.segment)
        bitmaps[shard.brick, shard.index, run] |= bit
    return [QueueRow(*key, bitmap) for key, bitmap in bitmaps.items()]


class StoredQueue:
    """One queue. Only the leader changes it."""

    def __init__(self, metadata: Metadata, queue: ShardQueue) -> None:
        self._metadata = metadata
        self._queue = queue
        self._unlogged = MemoryStore()
        self._stores = (self._unlogged, metadata.state.all_rows)

    def __contains__(self, shard: ShardFile) -> bool:
        run, bit = locate(shard.segment)
        return bool(self.bitmap(shard.brick, shard.index, run) & bit)

    def bitmap(self, brick: BrickId, index: ShardIndex, run: int) -> int:
        """Return the entries of one run."""
        unlogged, logged = (read_bitmap(store, queue_key(self._queue, brick, index, run)) for store in self._stores)
        return unlogged | logged

    def bricks(self) -> list[BrickId]:
        """Return the bricks that have entries."""
        return sorted({brick for store in self._stores for brick in queued_bricks(store, self._queue)})

    def rows(self, brick: BrickId) -> Iterator[QueueRow]:
        """Yield the entries of a brick."""
        return (row for store in self._stores for row in queued_rows(store, self._queue, brick))

    async def add(self, rows: Iterable[QueueRow]) -> None:
        """Add entries."""
        await self._change(iter(rows), is_added=True)

    async def remove(self, rows: Iterable[QueueRow]) -> None:
        """Remove entries."""
        await self._change(iter(rows), is_added=False)

    async def _change(self, rows: Iterator[QueueRow], *, is_added: bool) -> None:
        while batch := list(islice(rows, BATCH_MAX)):
            changes = tuple(
                QueueChange(self._queue, row.brick, row.shard, row.run, encode_bitmap(row.bitmap), is_added)
                for row in batch
            )
            is_logged = self._metadata.state.version >= BRICK_INDEX
            for change in () if is_logged and is_added else changes:
                change_queue(self._unlogged, change, LogIndex(0))
            if is_logged:
                await self._metadata.perform(UpdateShardQueues(changes))
