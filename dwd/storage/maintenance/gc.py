"""Garbage collection of dead segments.

An offline or failing brick does not block collection: the segment's record is dropped, and its shard there is queued
for removal when the brick returns. Dead segments that another region has yet to fetch, or that a backup holds (see
`dwd.storage.maintenance.garbage_holds`), are retained while their total size is below the free space. Those that
`dwd recover` could need are retained too, but give way first.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from itertools import islice
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.bitmaps import ids_in
from dwd.model.buckets import is_bucket
from dwd.model.errors import BrickFault
from dwd.model.ids import NO_BRICK, BrickId, LogIndex, SegmentId, ShardIndex
from dwd.model.partition_ids import group_of_index, segment_partition
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.pinned_segments import PinnedSegments
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import ForgetSegments
from dwd.statemachine.schema.repair_commands import ShardQueue
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.custody import Custody
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.shard_queues import ShardFile, StoredQueue, as_rows
from dwd.storage.maintenance.sweep import Sweeper
from dwd.storage.maintenance.unreferenced_shards import SendToNode, UnreferencedShards
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import run_loop, run_periodic
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer

_log = logging.getLogger("dwd.maintenance")
_BATCH: Final = 256  # segments dropped per command
_PERIOD_S: Final = 0.25  # interval while segments are being deleted
_IDLE_S: Final = 1.0  # interval when idle
_RETAINED_PAUSE_S: Final = 0.0002  # pause per segment that is retained: 20 times the cost of checking it
_RECOVERY_FACTOR: Final = 2  # the free space must be this multiple of the data that is retained for recovery
_LEFTOVER_RETRY_S: Final = 10.0  # interval between attempts to remove leftover shards
_LEFTOVER_ROWS: Final = 4  # of the queue, with up to 1,024 shards each, per command
_CONCURRENCY: Final = 8  # bricks


@attrs.define
class _RetainedSegments:
    """The dead segments that one pass retained, and those it had to drop."""

    segments: int = 0
    bytes: int = 0  # for other regions and backups
    recovery_bytes: int = 0  # only for recovery
    recovery_segments: int = 0
    recovery_index: int = 0  # the log index of the last death among those
    given_up: int = 0  # awaited by a region
    released: int = 0  # held by a backup


@attrs.frozen
class GarbageStatus:
    """Garbage collection totals since startup."""

    segments_removed: int
    unreferenced_removed: int
    shards_left: int  # of dropped segments, on offline or failed bricks


class GarbageCollector:
    """The leader's task that collects the segments in the garbage table."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceTracker,
        claims: SegmentLocks,
        custody: Custody,
        *,
        send: SendToNode,
        holds: GarbageHolds,
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._claims = claims
        self._awaited = PinnedSegments(metadata.state)
        self.holds: Final = holds
        self._leftovers = StoredQueue(metadata, ShardQueue.LEFTOVER)
        unreferenced = UnreferencedShards(metadata, segments, claims, custody, send)
        self.sweeper: Final = Sweeper(metadata, segments, custody, unreferenced, self._leftovers)
        self._last_pass = _RetainedSegments()
        self._collecting = trio.Lock()
        self.segments_removed = 0
        self.shards_left = 0

    async def run(self) -> None:
        """Collect garbage until cancelled. Runs on the leader."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_periodic, "garbage-leftovers", _LEFTOVER_RETRY_S, self.remove_left)
            await run_loop("garbage-collection", self._collection_round)

    async def _collection_round(self) -> None:
        before = self.segments_removed
        await self.holds.expire()
        kept = await self.collect()
        if kept:
            await trio.sleep(kept * _RETAINED_PAUSE_S)
        await next_tick(_IDLE_S if self.segments_removed == before else _PERIOD_S)

    def status(self) -> GarbageStatus:
        """Return the current totals."""
        return GarbageStatus(self.segments_removed, self.sweeper.unreferenced.removed, self.shards_left)

    def wants_compaction(self) -> bool:
        """Return whether space is short, and no backup or region could still need a segment that compaction frees."""
        state = self._metadata.state
        if not self._space.data_shortfall() or self.holds.by_backups():
            return False
        return not state.volume.region or outbox.common(state) >= outbox.last(state)

    async def collect(self) -> int:
        """Remove all dead segments, and return how many were retained for other regions, backups and recovery."""
        async with self._collecting:
            kept = await self._collect_table() if self._metadata.state.has_garbage else _RetainedSegments()
        self._last_pass = kept
        self.holds.recovery.retained(kept.recovery_bytes, LogIndex(kept.recovery_index))
        return kept.segments

    async def _collect_table(self) -> _RetainedSegments:
        slicer, kept = TimeSlicer(), _RetainedSegments()
        while self._awaited.read_next_rows():
            await slicer.pause()
        first = SegmentId(0)
        while batch := self._batch_from(first):
            first = SegmentId(batch[-1].id + 1)
            held_after = self.holds.oldest()
            unheld = [segment for segment in batch if not self._keeps(segment, kept, held_after)]
            if unwanted := await self._not_for_recovery(unheld, kept):
                await self._collect(unwanted)
            else:
                await slicer.pause()
        if kept.given_up:
            _log.warning(
                "free space is low: removed %d segments that another region has not fetched; that region cannot "
                "read this data and must not be promoted until it has caught up",
                kept.given_up,
            )
        if kept.released:
            _log.warning("free space is low: removed %d segments that a running backup may need", kept.released)
        return kept

    def _keeps(self, segment: Segment, kept: _RetainedSegments, held_after: LogIndex | None) -> bool:
        """Return whether to retain a dead segment. Deleting files must still free a full volume."""
        is_awaited = self._awaited.is_awaited(segment)
        is_held = held_after is not None and segment.changed > held_after
        if not (is_awaited or is_held):
            return False
        size = kept.bytes + segment.stored_length
        is_excess = not is_held and is_bucket(segment.bricks[0]) and size > self._bucket_limit
        count = kept.segments - kept.recovery_segments + 1 - self._last_pass.recovery_segments
        if is_excess or self._is_low_on_space(segment, size - self._last_pass.recovery_bytes, count):
            kept.given_up += is_awaited
            kept.released += not is_awaited
            return False
        kept.segments, kept.bytes = kept.segments + 1, kept.bytes + segment.stored_length
        return True

    @property
    def _bucket_limit(self) -> int:
        """The bytes of garbage that are kept for other regions in a bucket, which never runs out of space."""
        return max(64 * GIB, self._metadata.state.volume.used)

    def _is_low_on_space(self, segment: Segment, needed: int, count: int) -> bool:
        """Return whether `needed` bytes in `count` segments do not fit, and removing a segment would help."""
        # With fewer than k bricks online, space is only unavailable, as at startup before all disks are mounted.
        is_readable = sum(brick in self._segments.bricks for brick in segment.bricks) >= segment.protection.k
        return is_readable and (needed > self._space.space().available or self._space.lacks_inodes_for(count))

    async def _not_for_recovery(self, segments: list[Segment], kept: _RetainedSegments) -> list[Segment]:
        """Return the segments to remove: those that no recovery could need, and those whose space is needed."""
        recovery = self.holds.recovery
        oldest, unwanted = recovery.oldest(), list[Segment]()
        for segment in segments:
            size = kept.recovery_bytes + segment.stored_length
            if segment.changed <= oldest or self._is_low_on_space(
                segment, self._last_pass.bytes + _RECOVERY_FACTOR * size, _RECOVERY_FACTOR * (kept.segments + 1)
            ):
                unwanted.append(segment)
            else:
                kept.segments, kept.recovery_bytes = kept.segments + 1, size
                kept.recovery_segments += 1
                kept.recovery_index = max(kept.recovery_index, segment.changed)
        if deaths := [segment.changed for segment in unwanted if segment.changed > oldest]:
            await recovery.release(len(deaths), max(deaths))
        return unwanted

    async def _collect(self, batch: list[Segment]) -> None:
        # The command that made the segments garbage must be durable before their shards are removed.
        await self._metadata.barrier()
        with ExitStack() as claims:  # a segment whose shards are being moved waits for the next pass
            removed = [segment for segment in batch if claims.enter_context(self._claims.claim(segment.id))]
            left = await self._remove(
                ShardFile(brick, segment.id, ShardIndex(index))
                for segment in removed
                for index, brick in enumerate(segment.bricks)
                if brick != NO_BRICK
            )
        self.shards_left += len(left)
        await self._leftovers.add(as_rows(left))
        if removed:
            await self._metadata.perform(ForgetSegments(tuple(segment.id for segment in removed)))
            self.segments_removed += len(removed)
            self._space.forget()

    def _batch_from(self, first: SegmentId) -> list[Segment]:
        rows = self._metadata.state.store.range(keys.garbage(first), keys.table(b"G")[1], _BATCH)
        return [self._with_local_death(records.SEGMENT.decode(raw)) for _, raw in rows]

    def _with_local_death(self, segment: Segment) -> Segment:
        """Count a segment that died in another group as having died when its partition arrived.

        Until this group's checkpoints have the partition, a recovery uses one of the other group, in which it may live.
        """
        table = self._metadata.state.partitions
        record = table.by_id.get(segment_partition(segment.id))
        if record is None or group_of_index(segment.changed) == table.group.id:
            return segment
        return replace(segment, changed=record.changed)

    async def _remove(self, shards: Iterable[ShardFile]) -> list[ShardFile]:
        """Remove shards on all their bricks at once, and return those whose brick is offline or has failed."""
        by_brick = defaultdict[BrickId, list[ShardFile]](list)
        for shard in shards:
            by_brick[shard.brick].append(shard)

        async def remove(brick: BrickId) -> None:
            with suppress(BrickFault):
                await self._segments.remove_shards(brick, ((shard.segment, shard.index) for shard in by_brick[brick]))
                del by_brick[brick]

        await for_each(list(by_brick), min(len(by_brick), _CONCURRENCY), remove)
        return [shard for left in by_brick.values() for shard in left]

    async def remove_left(self) -> None:
        """Remove the shards of dropped segments from the bricks that are online again."""
        await for_each(bricks := self._leftovers.bricks(), min(len(bricks), _CONCURRENCY), self._catch_up)

    async def _catch_up(self, brick: BrickId) -> None:
        state, rows = self._metadata.state, self._leftovers.rows(brick)
        if (record := state.find_brick(brick)) is None or record.admin_state is BrickAdminState.REMOVED:
            await self._leftovers.remove(rows)
        while brick in self._segments.bricks and (page := list(islice(rows, _LEFTOVER_ROWS))):
            queued = (ShardFile(brick, number, row.shard) for row in page for number in ids_in(row.run, row.bitmap))
            dropped = [shard for shard in queued if not state.names_segment(shard.segment)]
            if await self._remove(dropped):
                return
            await self._leftovers.remove(as_rows(dropped))
            await trio.lowlevel.checkpoint()
