"""Garbage collection of dead segments, and sweeping of unreferenced shards.

An offline or failing brick does not block collection: the segment's record is dropped, and its shard there is
unreferenced when the brick returns. A shard is unreferenced if no record places it on its brick and its segment is
neither being written nor moved. The change that made it unreferenced is durable before it is removed. A shard whose
segment has no record at all is only quarantined. Dead segments that another region has yet to fetch, or that a backup
holds (see `dwd.storage.maintenance.garbage_holds`), are retained while their total size is below the free space. Those
that `dwd recover` could need are retained too, but give way first.

In a cluster, no node knows what the others have in flight, so the work is divided:

- The leader collects dead segments and sweeps shards of segments that have a record, because only the leader moves
  shards and an earlier leader's decisions are void (see `dwd.storage.consensus.leader_term`). A former leader may still
  be working, so such shards are checked twice, and this node confirms its leadership before each removal.
- Shards of a segment without a record are swept by the node that opened the segment's epoch. The leader also sweeps
  them if that node was removed or has opened a newer epoch, since the segment can then never be committed.
- Shards that were on an offline brick when the leader dropped their segment are removed later by that leader, because
  the node that opened their epoch may not have seen the brick go offline.

Shards without a record stay in place if they are numerous or newer than the metadata, until `purge_unknown()`.

All groups share the bricks. A group removes only shards of the partitions that it serves (`Segments.owns`).

A brick is swept when it comes online, when this node becomes the leader, and periodically. It is also swept some time
after a failed operation, which may have taken effect anyway, and after a failure to remove uncommitted shards.
"""

import logging
from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.buckets import BUCKET_LISTING_S, is_bucket
from dwd.model.errors import BrickFault, Overloaded, Unreachable
from dwd.model.ids import BrickId, LogIndex, SegmentId, ShardIndex
from dwd.model.partition_ids import epoch_of, group_of_index, segment_generation, segment_partition
from dwd.model.segment import Segment
from dwd.model.units import GIB
from dwd.statemachine.cluster.epochs import epoch_opener, is_over
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.pinned_segments import PinnedSegments
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import ForgetSegments
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.consensus.role import NodeRole
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.unknown_shards import Tally, UnknownShards
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import run_loop, run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer

_log = logging.getLogger("dwd.maintenance")
_BATCH: Final = 64  # segments dropped per command
_PERIOD_S: Final = 0.25  # interval while segments are being deleted
_IDLE_S: Final = 1.0  # interval when idle
_RETAINED_PAUSE_S: Final = 0.0002  # pause per segment that is retained: 20 times the cost of checking it
_RECOVERY_FACTOR: Final = 2  # the free space must be this multiple of the data that is retained for recovery
_SWEEP_S: Final = 3600.0  # maximum interval between sweeps of a brick
_POLL_S: Final = 1.0  # poll interval for bricks that came online
_GRACE_S: Final = 60.0  # delay before the second check, a safeguard in addition to the other rules
_UNREFERENCED_MAX: Final = (
    100_000  # remembered for a second check or a brick's return; the rest wait for the next sweep
)
_LEFTOVER_RETRY_S: Final = 10.0  # interval between attempts to remove leftover shards
_CHECKED_AT_ONCE: Final = 64  # rows checked between yields


@attrs.frozen(order=True)
class ShardFile:
    """A shard on a specific brick."""

    brick: BrickId
    segment: SegmentId
    index: ShardIndex


@attrs.frozen
class _LastSweep:
    """The conditions at a brick's last sweep."""

    at: float
    appearances: int
    leavings: int
    leading: bool  # this node has been the leader since then


@attrs.frozen
class _PendingRecheck:
    """Shards found by a sweep that another task or node may still be working on."""

    due: float  # time of the second check
    shards: list[ShardFile]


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
    shards_left: int  # of dropped segments, on offline or failed bricks; later sweeps remove them


class GarbageCollector:
    """Two tasks: one collects the segments in the garbage table, the other sweeps bricks by listing them."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceTracker,
        claims: SegmentLocks,
        role: NodeRole,
        *,
        holds: GarbageHolds,
    ) -> None:
        self._role = role
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._claims = claims
        self._awaited = PinnedSegments(metadata.state)
        self.holds: Final = holds
        self._swept: dict[BrickId, _LastSweep] = {}
        self._rechecks: dict[BrickId, _PendingRecheck] = {}
        self._leftovers: set[ShardFile] = set()  # shards of segments that this node dropped as the leader
        self._leftovers_due = 0.0
        self._unknown = UnknownShards(metadata)
        self._kept: dict[BrickId, int] = {}  # the unknown shards that each brick's last sweep left in place
        self._purging: set[BrickId] = set()  # their next complete sweep leaves none
        self._unsettled: set[BrickId] = set()  # to be swept again after the grace period
        self._last_pass = _RetainedSegments()
        self._collecting = trio.Lock()
        self.segments_removed = 0
        self.unreferenced_removed = 0
        self.shards_left = 0
        self.swept = trio.Event()  # set once every brick online at startup has been swept

    async def run(self) -> None:
        """Collect garbage until cancelled. Runs on the leader."""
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
        return GarbageStatus(self.segments_removed, self.unreferenced_removed, self.shards_left)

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
        removed = [segment.id for segment in batch if await self._remove(segment)]
        if removed:
            await self._metadata.perform(ForgetSegments(tuple(removed)))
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

    async def _remove(self, segment: Segment) -> bool:
        """Remove a segment's shards, or return False if they are being moved."""
        with self._claims.claim(segment.id) as is_claimed:
            if not is_claimed:
                return False
            for index, brick in enumerate(segment.bricks):
                if not await self._try_to_remove(ShardFile(brick, segment.id, ShardIndex(index))):
                    self.shards_left += 1
                    if len(self._leftovers) < _UNREFERENCED_MAX:
                        self._leftovers.add(ShardFile(brick, segment.id, ShardIndex(index)))
        return True

    async def _try_to_remove(self, shard: ShardFile) -> bool:
        """Remove a shard, and return False if its brick is offline or fails."""
        if self._segments.brick_set.find(shard.brick) is None:
            return False
        try:
            await self._segments.remove_shard(shard.segment, shard.index, shard.brick)
        except BrickFault:
            return False
        return True

    async def run_sweeps(self) -> None:
        """Sweep bricks until cancelled. Runs on every node."""
        await run_periodic("garbage-sweep", _POLL_S, self._sweep_round, at_once=True)

    async def _sweep_round(self) -> None:
        self._check_leadership()
        for brick in list(self._segments.brick_set.watched()):
            if brick not in self._segments.bricks:
                continue  # it is offline
            first = self._is_new(brick)
            if first or self._is_due(brick):
                self._schedule_recheck(brick, await self.sweep(brick, at_once=first))
        self.swept.set()
        await self._recheck_due()
        if trio.current_time() >= self._leftovers_due:
            self._leftovers_due = trio.current_time() + _LEFTOVER_RETRY_S
            await self.remove_left()

    def _check_leadership(self) -> None:
        """Invalidate earlier sweeps while another node is the leader, because it may move shards."""
        if not self._role.leads():
            self._leftovers.clear()
            self._purging.clear()
            self._swept |= {
                brick: attrs.evolve(swept, leading=False) for brick, swept in self._swept.items() if swept.leading
            }

    def _is_new(self, brick: BrickId) -> bool:
        """Return whether the brick has come online since its last sweep."""
        known = self._swept.get(brick)
        return known is None or known.appearances != self._segments.brick_set.appearances(brick)

    def _is_due(self, brick: BrickId) -> bool:
        known = self._swept[brick]
        age = trio.current_time() - known.at
        has_leftovers = known.leavings != self._segments.leavings(brick) or brick in self._unsettled
        period_s = BUCKET_LISTING_S if is_bucket(brick) else _SWEEP_S
        return age >= period_s or (self._role.leads() and not known.leading) or (has_leftovers and age >= _GRACE_S)

    def pending_sweeps(self) -> int:
        """Return the number of online bricks that may hold unreferenced shards which this node has yet to remove."""
        unfinished = self._unsettled.union(self._rechecks, (shard.brick for shard in self._leftovers))
        return sum(
            brick in unfinished
            or self._is_new(brick)
            or self._is_due(brick)
            or self._swept[brick].leavings != self._segments.leavings(brick)
            for brick in self._segments.brick_set.watched()
            if brick in self._segments.bricks
        )

    def _schedule_recheck(self, brick: BrickId, unreferenced: list[ShardFile]) -> None:
        self._rechecks.pop(brick, None)
        if unreferenced:
            self._rechecks[brick] = _PendingRecheck(trio.current_time() + _GRACE_S, unreferenced)

    async def _recheck_due(self) -> None:
        due = [brick for brick, found in self._rechecks.items() if found.due <= trio.current_time()]
        for brick in due:
            is_online = brick in self._segments.bricks  # otherwise it is swept when it returns
            unreferenced = self._rechecks[brick].shards if is_online else []
            self._schedule_recheck(brick, await self.remove_unreferenced(unreferenced))

    async def remove_left(self) -> None:
        """Remove the leftover shards of dropped segments from bricks that are online again."""
        present = self._segments.brick_set.records()
        self._leftovers = {shard for shard in self._leftovers if shard.brick in present}
        for shard in sorted(self._leftovers):
            if self._record_of(shard) is None and await self._try_to_remove(shard):
                self._leftovers.discard(shard)

    async def sweep(self, brick: BrickId, *, at_once: bool) -> list[ShardFile]:
        """Sweep a brick, and return the shards to pass to `remove_unreferenced` after the grace period.

        With `at_once`, this node has no write in progress on the brick, so shards that no other node can be working on
        are removed immediately. A former leader may still be writing there.
        """
        appearances, leavings = self._segments.brick_set.appearances(brick), self._segments.leavings(brick)
        self._swept[brick] = _LastSweep(trio.current_time(), appearances, leavings, leading=self._role.leads())
        found: list[ShardFile] = []
        self._unsettled.add(brick)

        async def dispose(unreferenced: list[ShardFile], *, now: bool) -> None:
            if now:
                certain = [file for file in unreferenced if self._is_certain(file)]
                unreferenced = [file for file in unreferenced if not self._is_certain(file)]
                unreferenced += await self.remove_unreferenced(certain)
            if len(found) < _UNREFERENCED_MAX:
                found.extend(unreferenced)

        with suppress(BrickFault, KeyError, Unreachable, Overloaded):  # the sweep is repeated
            if self._role.leads():  # the leader's healer must learn of restored shards
                await self._segments.quarantine.take_back(brick, self._metadata.state.find_segment)
            tally, deferred, is_purge = Tally(), list[ShardFile](), brick in self._purging
            async with aclosing(shards_on(self._segments.bricks[brick])) as batches:
                async for batch in batches:
                    unreferenced, unknown = await self._unreferenced_in(brick, batch)
                    suspect = await self._unknown.suspect(unknown, tally) if unknown else ()
                    await dispose([file for file in unreferenced if file.segment not in suspect], now=at_once)
                    if is_purge:
                        await dispose([file for file in unreferenced if file.segment in suspect], now=True)
                    elif not tally.needs_operator:
                        deferred += (file for file in unreferenced if file.segment in suspect)
            if is_purge:
                self._purging.discard(brick)
            elif not tally.needs_operator:
                await dispose(deferred, now=at_once)
            self._note_kept(brick, tally.count if tally.needs_operator and not is_purge else 0)
        return found

    def _note_kept(self, brick: BrickId, count: int) -> None:
        if count in {0, self._kept.get(brick)}:  # a new count may include shards that were being collected
            self._unsettled.discard(brick)
        self._kept[brick] = count

    def kept_unknown(self) -> dict[BrickId, int]:
        """Return the number of unknown shards that wait for the operator on each online brick, on the leader."""
        counts = self._kept.items() if self._role.leads() else ()
        return {brick: count for brick, count in counts if count and brick in self._segments.bricks}

    def purge_unknown(self) -> None:
        """Have the next sweeps, which begin at once, quarantine those shards."""
        for brick in self.kept_unknown():
            self._purging.add(brick)
            self._swept[brick] = attrs.evolve(self._swept[brick], leading=False)

    async def _unreferenced_in(
        self, brick: BrickId, batch: list[tuple[SegmentId, ShardIndex]]
    ) -> tuple[list[ShardFile], set[SegmentId]]:
        """Return the shards for this node to remove, and the group's segments that it knows nothing about."""
        unreferenced, unknown, slicer = list[ShardFile](), set[SegmentId](), TimeSlicer()
        for start in range(0, len(batch), _CHECKED_AT_ONCE):
            for shard in (ShardFile(brick, *shard) for shard in batch[start : start + _CHECKED_AT_ONCE]):
                segment = self._record_of(shard)
                if self._is_unreferenced_by(segment, shard):
                    unreferenced.append(shard)
                if segment is None and self._segments.owns(shard.segment) and shard not in self._leftovers:
                    unknown.add(shard.segment)
            await slicer.pause()
        return unreferenced, unknown

    def is_collectable(self, shard: ShardFile) -> bool:
        """Return whether a shard is unreferenced and its segment is neither being written nor moved."""
        is_busy = shard.segment in self._segments.in_flight or shard.segment in self._claims
        return not is_busy and self._is_unreferenced(shard)

    def _is_unreferenced(self, shard: ShardFile) -> bool:
        """Return whether no record places a shard on its brick, and this node is responsible for it."""
        return self._is_unreferenced_by(self._record_of(shard), shard)

    def _is_unreferenced_by(self, segment: Segment | None, shard: ShardFile) -> bool:
        if segment is None:
            return self._is_ours(shard)
        is_referenced = shard.index < len(segment.bricks) and segment.bricks[shard.index] == shard.brick
        return not is_referenced and self._role.leads()

    def _is_certain(self, shard: ShardFile) -> bool:
        """Return whether no other node can be working on the shard."""
        return self._role.is_alone() or self._record_of(shard) is None

    def _record_of(self, shard: ShardFile) -> Segment | None:
        get = self._metadata.state.store.get
        raw = get(keys.segment(shard.segment)) or get(keys.garbage(shard.segment))
        return None if raw is None else records.SEGMENT.decode(raw)

    def _is_ours(self, shard: ShardFile) -> bool:
        """Return whether this node is responsible for a shard whose segment has no record."""
        state = self._metadata.state
        if not self._segments.owns(shard.segment):
            return False
        if segment_generation(shard.segment) < state.partitions.generation(segment_partition(shard.segment)):
            return self._role.leads()  # an earlier group wrote it, and can no longer commit it
        if self._role.is_alone():  # a later epoch in a bucket is that of a daemon which has taken over
            return not is_bucket(shard.brick) or epoch_of(shard.segment) <= self._metadata.epoch
        epoch = epoch_of(shard.segment)
        opener = epoch_opener(state, epoch)
        if opener == self._role.node:
            return True
        return self._role.leads() and (state.find_node(opener) is None or is_over(state, epoch))

    async def remove_unreferenced(self, shards: Iterable[ShardFile]) -> list[ShardFile]:
        """Remove the shards that are still unreferenced. Return those to retry because they are busy or failed."""
        candidates = list(shards)
        if candidates and not self._role.is_alone():
            try:
                await self._metadata.refresh()  # a stale state may miss new references
            except (Unreachable, Overloaded):
                return candidates
        return [
            shard
            for shard in candidates
            if self._is_unreferenced(shard) and not await self._remove_unreferenced_shard(shard)
        ]

    async def _remove_unreferenced_shard(self, shard: ShardFile) -> bool:
        """Remove or quarantine a shard; return False if it is busy, its brick fails or there is no leader."""
        try:
            if not self._is_certain(shard):
                await self._metadata.refresh()  # the leader may have changed during earlier removals
            if not self.is_collectable(shard):
                return False
            with self._claims.claim(shard.segment):
                await self._metadata.barrier()  # the command that moved the shard must be durable
                if not self._segments.owns(shard.segment):
                    return True
                if self._record_of(shard) is not None:
                    await self._segments.remove_shard(shard.segment, shard.index, shard.brick)
                elif not await self._segments.quarantine.put(shard.segment, shard.index, shard.brick):
                    return False
        except (BrickFault, Unreachable, Overloaded):
            return False
        self.unreferenced_removed += 1
        return True
