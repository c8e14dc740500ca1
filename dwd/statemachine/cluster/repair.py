"""The commands that build the brick index, commit moved shards and change the shard queues."""

import errno
from contextlib import suppress
from typing import Final

from dwd.model.bitmaps import RUN_IDS
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import SegmentId
from dwd.model.limits import SHARDS_MAX
from dwd.statemachine.cluster.bricks import update_shard_locations
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.brick_index import COMPLETE, segments_by_run
from dwd.statemachine.schema.commands import MigrateShards
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.repair_commands import (
    BATCH_MAX,
    IndexSegments,
    MigrateSegments,
    QueueChange,
    RepairOperation,
    UpdateShardQueues,
)
from dwd.statemachine.schema.shard_queue_rows import change_queue
from dwd.statemachine.schema.state import State

_INDEXED_MIN: Final = 512  # segments per command, rounded up to whole runs; changing it requires a new cluster version


def perform(state: State, op: RepairOperation) -> Done:
    """Apply a command."""
    if state.version < BRICK_INDEX:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    match op:
        case IndexSegments():
            _index_next(state)
        case MigrateSegments(moves) if len(moves) <= BATCH_MAX:
            for move in moves:
                with suppress(NamespaceRefusal):  # the proposer reads the result from the record
                    update_shard_locations(state, MigrateShards(*move))
        case UpdateShardQueues(changes) if len(changes) <= BATCH_MAX and all(map(_is_valid, changes)):
            for change in changes:
                change_queue(state.all_rows, change, state.index)
        case _:
            raise NamespaceRefusal(errno.EINVAL)
    return Done()


def _is_valid(change: QueueChange) -> bool:
    is_named = 0 <= change.brick < COMPLETE and 0 <= change.index < SHARDS_MAX
    return is_named and 0 <= change.run < COMPLETE // RUN_IDS and 8 * len(change.bitmap) <= RUN_IDS


def _index_next(state: State) -> None:
    brick_index, count, end = state.brick_index, 0, COMPLETE
    rows = state.all_rows.range(keys.segment(SegmentId(brick_index.end)), keys.table(b"S")[1])
    for run, segments in segments_by_run(rows):
        brick_index.changes.add_run(run, segments)
        if (count := count + len(segments)) >= _INDEXED_MIN:
            end = (run + 1) * RUN_IDS
            break
    is_last = end == COMPLETE or not any(state.all_rows.range(keys.segment(SegmentId(end)), keys.table(b"S")[1], 1))
    brick_index.put_end(COMPLETE if is_last else end, state.index)
