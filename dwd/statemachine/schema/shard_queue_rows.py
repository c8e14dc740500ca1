"""Table 9: the shards that await repair or removal. An entry is a hint, which is verified before it is acted on."""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from dwd.model.bitmaps import decode_bitmap
from dwd.model.ids import BrickId, LogIndex, ShardIndex
from dwd.statemachine.schema.brick_index import BITMAP, read_bitmap, write_bitmap
from dwd.statemachine.schema.repair_commands import QueueChange, ShardQueue
from dwd.statemachine.schema.store import Store

_KEY: Final = struct.Struct(">cBQBQ")


class QueueRow(NamedTuple):
    """The queued segments of one run."""

    brick: BrickId
    shard: ShardIndex
    run: int
    bitmap: int


def queue_key(queue: int, brick: int, index: int = 0, run: int = 0) -> bytes:
    """Return a key of the table."""
    return _KEY.pack(b"9", queue, brick, index, run)


def change_queue(store: Store, change: QueueChange, index: LogIndex) -> None:
    """Apply a change."""
    key, bitmap = queue_key(change.queue, change.brick, change.index, change.run), decode_bitmap(change.bitmap)
    old = read_bitmap(store, key)
    if (new := old | bitmap if change.is_added else old & ~bitmap) != old:
        write_bitmap(store, key, new, index)


def queued_rows(store: Store, queue: ShardQueue, brick: BrickId) -> Iterator[QueueRow]:
    """Yield the rows of one brick."""
    for key, raw in store.range(queue_key(queue, brick), queue_key(queue, brick + 1)):
        *_, index, run = _KEY.unpack(key)
        yield QueueRow(brick, index, run, decode_bitmap(BITMAP.decode(raw).bitmap))


def queued_bricks(store: Store, queue: ShardQueue) -> Iterator[BrickId]:
    """Yield the bricks that have rows, reading one row of each."""
    brick = BrickId(-1)
    while row := next(store.range(queue_key(queue, brick + 1), queue_key(queue + 1, 0), 1), None):
        brick = _KEY.unpack(row[0])[2]
        yield brick
