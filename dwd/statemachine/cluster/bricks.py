"""Replicated brick state: the registry, admin states, shard locations and scrub progress."""

import errno
import math

from msgspec.structs import replace

from dwd.model.buckets import ONE_OBJECT, is_bucket
from dwd.model.cluster_version import COMBINED_FEATURES, EXTERNAL_STORAGE, SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import NO_BRICK, BrickId
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import MigrateShards, PutBrick, RecordScrub, ReencodeSegment
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import BrickRecord, ScrubRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.version_check import check_seen


def put_brick(state: State, op: PutBrick) -> Done:
    """Register a brick or update its record. A removed brick stays as a tombstone, so its id is never reused."""
    if op.id <= NO_BRICK or not (math.isfinite(op.weight) and op.weight >= 0):
        raise NamespaceRefusal(errno.EINVAL)
    known = state.find_brick(op.id)
    if known is not None and known.admin_state is BrickAdminState.REMOVED:
        raise NamespaceRefusal(errno.EEXIST)
    check_seen(op.seen, known)
    if known is not None and known.node != op.node and known.uuid not in {b"", op.uuid}:
        raise NamespaceRefusal(errno.EEXIST)  # two nodes assigned the same id; a relocated disk keeps its uuid
    if known is None and is_bucket(op.id):
        _check_new_bucket(state)
    since = known.since if known is not None and known.admin_state == op.admin_state else state.time
    state.put_brick(
        BrickRecord(state.index, op.id, op.uuid, op.node, op.weight, op.admin_state, op.domain, op.note, since)
    )
    return Done()


def has_bucket(state: State) -> bool:
    """Return whether the volume has a bucket brick that has not been removed."""
    return any(is_bucket(brick.id) and brick.admin_state is not BrickAdminState.REMOVED for brick in state.bricks())


def _check_new_bucket(state: State) -> None:
    if state.version < EXTERNAL_STORAGE:
        return  # such ids have no special meaning yet
    if state.partitions.in_use and state.version < SPANNING_FEATURES:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if state.volume.region and state.version < COMBINED_FEATURES:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if has_bucket(state):
        raise NamespaceRefusal(errno.EEXIST)


def _check_reencoding(state: State, op: ReencodeSegment) -> None:
    if state.version < EXTERNAL_STORAGE:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    is_sharded_in_bucket = op.protection != ONE_OBJECT and any(map(is_bucket, op.new))
    if op.protection.k < 1 or op.protection.m < 0 or is_sharded_in_bucket or NO_BRICK in op.new:
        raise NamespaceRefusal(errno.EINVAL)


def update_shard_locations(state: State, op: MigrateShards | ReencodeSegment) -> Done:
    """Record the bricks that now hold a segment's shards and, after a re-encoding, their layout."""
    if isinstance(op, ReencodeSegment):
        _check_reencoding(state, op)
    width = op.protection.width if isinstance(op, ReencodeSegment) else len(op.old)
    if len(op.new) != width or has_twice(op.new):
        raise NamespaceRefusal(errno.EINVAL)
    segment = state.find_segment(op.segment)
    if segment is None:
        raise NamespaceRefusal(errno.ENOENT)
    if segment.bricks != op.old:
        raise NamespaceRefusal(errno.ESTALE)
    if any(_is_removed(state, brick) for brick in set(op.new) - set(op.old)):
        raise NamespaceRefusal(errno.ESTALE)
    if isinstance(op, ReencodeSegment):
        wanted = None if segment.meant == op.protection else segment.meant
        segment = replace(segment, protection=op.protection, wanted=wanted)
    state.put_segment(replace(segment, bricks=op.new))
    return Done()


def _is_removed(state: State, number: BrickId) -> bool:
    found = state.find_brick(number)
    return found is not None and found.admin_state is BrickAdminState.REMOVED


def has_twice(bricks: tuple[BrickId, ...]) -> bool:
    """Return whether any brick holds two shards of the segment."""
    placed = [brick for brick in bricks if brick != NO_BRICK]
    return len(set(placed)) < len(placed)


def note_scrub(state: State, op: RecordScrub) -> Done:
    """Record scrub progress."""
    state.put_scrub(ScrubRecord(state.index, op.started, op.cursor, op.finished, op.segments, op.bytes, op.damaged))
    return Done()
