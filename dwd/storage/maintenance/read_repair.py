"""Immediate repair of the shards that a read or the scrub found damaged.

A reported shard is verified first, because it may have been repaired, moved or freed since. Reports that are still
open after a second are stored, so that they survive a restart and need not all fit in memory. Failed repairs are
retried at long intervals.
"""

from collections import ChainMap, Counter
from collections.abc import Callable, Collection, Mapping
from functools import partial
from itertools import islice
from types import MappingProxyType
from typing import Final

import attrs
import trio

from dwd.model.bitmaps import ids_in
from dwd.model.errors import BrickFault, NoSpace, SegmentLost
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.placement.repair import DamagedSegment, plan_repairs
from dwd.statemachine.schema.repair_commands import ShardQueue
from dwd.storage.maintenance.shard_migration import ShardMigrator
from dwd.storage.maintenance.shard_queues import ShardFile, StoredQueue, as_rows
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.diagnosis import candidates
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup

_SEGMENTS_MAX: Final = 4096  # in memory; further ones are loaded from the stored queue later
_UNSTORED_MAX: Final = 16_384  # further reports are dropped, and found again by a read or the scrub
_STORE_S: Final = 1.0
_RELOAD_S: Final = 30.0
_SUSPECT_SHARDS: Final = 16  # a brick with this many bad shards probably lacks others
_CONCURRENCY: Final = 2
_RETRY_S: Final = 30.0  # retry delay after a brick failure or when there is no target brick
_BUSY_RETRY_S: Final = 0.5  # retry delay when the segment was locked or changed concurrently


@attrs.frozen
class ReadRepairStatus:
    """The state of the repair queue, and totals since startup."""

    waiting: int  # segments
    stuck: int  # segments whose repair failed and will be retried
    repaired: int  # shards
    failed: int  # failed attempts, which are retried
    dropped: int
    problem: str  # why the stuck segments could not be repaired


class ReadRepairer:
    """A queue that accepts damage reports from any task and repairs the shards in its own tasks."""

    def __init__(
        self, metadata: Metadata, segments: Segments, migration: ShardMigrator, suspect: Callable[[BrickId], None]
    ) -> None:
        self._suspect = suspect
        self._bad_by_brick = Counter[BrickId]()
        self._stored = StoredQueue(metadata, ShardQueue.DAMAGED)
        self._unstored: dict[ShardFile, bool] = {}  # whether each is to be in the stored queue
        self._has_unstored = Wakeup()
        self._metadata = metadata
        self._segments = segments
        self._migration = migration
        self._waiting: dict[SegmentId, set[ShardIndex]] = {}
        self._in_progress: dict[SegmentId, set[ShardIndex]] = {}
        self._deferred: dict[SegmentId, set[ShardIndex]] = {}  # failed, awaiting a retry
        self._reported = Wakeup()
        self._repaired = self._failed = self._dropped = 0
        self._problem = ""

    def damaged(self, segment: SegmentId, index: ShardIndex) -> None:
        """Report an unreadable shard on an online brick. Never blocks, and duplicates are harmless."""
        if index in self._in_progress.get(segment, ()) or index in self._deferred.get(segment, ()):
            return
        is_stored = self._note(segment, index, is_open=True)
        if segment in self._waiting or len(self._waiting) < _SEGMENTS_MAX:
            self._waiting.setdefault(segment, set()).add(index)
            self._reported.set()
        elif not is_stored:
            self._dropped += 1

    def _note(self, segment: SegmentId, index: ShardIndex, *, is_open: bool) -> bool:
        """Have the stored queue follow a report or its end. Return False if too many changes are waiting."""
        shard = ShardFile(NO_BRICK, segment, index)
        if fits := shard in self._unstored or len(self._unstored) < _UNSTORED_MAX:
            self._unstored[shard] = is_open
            self._has_unstored.set()
        return fits

    async def _store_reports(self) -> None:
        await self._has_unstored.wait()
        await trio.sleep(_STORE_S)
        while batch := dict(islice(self._unstored.items(), 1024)):
            changed = [shard for shard, is_open in batch.items() if is_open != (shard in self._stored)]
            await self._stored.add(as_rows(shard for shard in changed if batch[shard]))
            await self._stored.remove(as_rows(shard for shard in changed if not batch[shard]))
            for shard in [shard for shard, is_open in batch.items() if self._unstored[shard] == is_open]:
                del self._unstored[shard]
            await trio.lowlevel.checkpoint()

    async def _reload(self) -> None:
        """Report the stored entries as fast as there is room. Those on offline bricks stay for a later pass."""
        for row in self._stored.rows(NO_BRICK):
            while len(self._waiting) > _SEGMENTS_MAX // 2:  # noqa: ASYNC110 - there is no hurry
                await trio.sleep(_STORE_S)
            for segment in ids_in(row.run, row.bitmap):
                self.damaged(segment, row.shard)
            await trio.lowlevel.checkpoint()
        await trio.sleep(_RELOAD_S)

    async def run(self) -> None:
        """Repair reported shards until cancelled."""
        await self._report_again(0, list(self._deferred))  # their timers ended with an earlier term as leader
        self._reported.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_loop, "read-repair-store", self._store_reports)
            nursery.start_soon(run_loop, "read-repair-reload", self._reload)
            await run_loop("read-repair", partial(self._repair_reported, nursery))

    async def _repair_reported(self, nursery: trio.Nursery) -> None:
        await self._reported.wait()
        failed = await self.repair_all()
        for pause in set(failed.values()):
            nursery.start_soon(self._report_again, pause, [segment for segment in failed if failed[segment] == pause])

    async def _report_again(self, pause: float, failed: Collection[SegmentId]) -> None:
        await trio.sleep(pause)
        for segment in failed:
            for index in self._deferred.pop(segment, ()):
                self.damaged(segment, index)

    async def repair_all(self) -> dict[SegmentId, float]:
        """Repair all reported shards, and return the retry delay in seconds for each segment that failed."""
        failed: dict[SegmentId, float] = {}

        async def work() -> None:
            while self._waiting:
                segment = next((segment for segment in self._waiting if segment not in self._in_progress), None)
                if segment is None:
                    return  # the worker that holds a segment also handles its new reports
                indices = self._waiting.pop(segment)
                self._in_progress[segment] = indices
                try:
                    pause = await self._verify_and_repair(segment, indices)
                    if pause:
                        # Defer immediately: an attempt reports the segment's other bad shards, which would cause a
                        # loop.
                        self._deferred.setdefault(segment, set()).update(indices)
                        failed[segment] = pause
                    else:
                        self._close(segment, indices)
                finally:
                    del self._in_progress[segment]

        async with trio.open_nursery() as nursery:
            for _ in range(_CONCURRENCY):
                nursery.start_soon(work)
        return failed

    def _close(self, number: SegmentId, indices: set[ShardIndex]) -> None:
        segment = self._metadata.state.find_segment(number)
        for index in indices:
            if segment is None or index >= len(segment.bricks) or segment.bricks[index] in self._segments.bricks:
                self._note(number, index, is_open=False)

    async def _verify_and_repair(self, number: SegmentId, indices: set[ShardIndex]) -> float:
        """Verify and repair a segment's reported shards. Return the retry delay in seconds, or 0."""
        segment = self._metadata.state.find_segment(number)
        bad = frozenset() if segment is None else await self._confirmed(segment, indices)
        if segment is None or not bad:
            return 0.0
        while len(bad) > segment.protection.m:  # damage at different offsets may be repairable shard by shard
            pauses = {index: await self._repair(segment, frozenset({index})) for index in sorted(bad)}
            if all(pauses.values()):
                return min(pauses.values())
            bad = frozenset(index for index, pause in pauses.items() if pause)
        return await self._repair(segment, bad) if bad else 0.0

    async def _repair(self, segment: Segment, bad: frozenset[ShardIndex]) -> float:
        """Plan and perform a repair. Return the retry delay in seconds, or 0 on success."""
        bricks = candidates(self._segments.brick_set, within_reserve=True)
        plan = plan_repairs([DamagedSegment(segment, bad)], bricks, 1)
        pauses = [_RETRY_S if plan.lost or plan.waiting else 0.0]
        for repair in plan.repairs:
            targets = dict(repair.targets)
            pause = await self._perform(segment, targets)
            if pause == _RETRY_S and len(targets) > 1:  # retry singly: only one brick may be failing
                pauses += [await self._perform(segment, {index: brick}) for index, brick in targets.items()]
            else:
                pauses.append(pause)
        return max(pauses)

    async def _perform(self, segment: Segment, repair: Mapping[ShardIndex, BrickId]) -> float:
        """Rebuild shards onto their targets. Return the retry delay in seconds, or 0 on success."""
        offline = (index for index, brick in enumerate(segment.bricks) if brick not in self._segments.bricks)
        margin = segment.protection.m - len({*offline, *repair, *self._in_progress.get(segment.id, ())})
        try:
            if not await self._migration.perform(Rebuild(segment, repair, margin)):
                return _BUSY_RETRY_S
        except (SegmentLost, NoSpace, BrickFault) as failure:
            self._failed += 1
            self._problem = str(failure)
            return _RETRY_S
        self._repaired += len(repair)
        for brick in (segment.bricks[index] for index in repair):
            self._bad_by_brick[brick] += 1
            if (count := self._bad_by_brick[brick]) >= _SUSPECT_SHARDS and count.bit_count() == 1:  # ever less often
                self._suspect(brick)
        return 0.0

    async def _confirmed(self, segment: Segment, indices: set[ShardIndex]) -> frozenset[ShardIndex]:
        """Return the shards that are still damaged, on online bricks. The healer handles offline bricks."""
        online = self._segments.bricks
        found = [
            index
            for index in sorted(indices)
            if index < len(segment.bricks)  # it may have moved to a bucket since the report
            and segment.bricks[index] in online
            and await self._segments.verify_shard(segment, index) is not None
        ]
        return frozenset(index for index in found if segment.bricks[index] in online)

    def waiting(self) -> Mapping[SegmentId, Collection[ShardIndex]]:
        """Return the shards that were reported and are not repaired yet."""
        return MappingProxyType(dict(ChainMap(self._waiting, self._in_progress, self._deferred)))

    def status(self) -> ReadRepairStatus:
        """Return the current repair status."""
        return ReadRepairStatus(
            waiting=len(ChainMap(self._waiting, self._in_progress)),
            stuck=len(self._deferred),
            repaired=self._repaired,
            failed=self._failed,
            dropped=self._dropped,
            problem=self._problem if self._deferred else "",
        )
