"""Immediate repair of the shards that a read or the scrub found damaged.

A reported shard is verified first, because it may have been repaired, moved or freed since. The queue is bounded; the
next read or scrub finds dropped damage again. Failed repairs are retried at long intervals.
"""

from collections import ChainMap
from collections.abc import Collection, Mapping
from functools import partial
from types import MappingProxyType
from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, NoSpace, SegmentLost
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.placement.repair import DamagedSegment, plan_repairs
from dwd.storage.maintenance.shard_migration import ShardMigrator
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.diagnosis import candidates
from dwd.storage.segments.rebuild_batch import Rebuild
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup

_SEGMENTS_MAX: Final = 4096  # queued segments; further reports are dropped and found again later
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

    def __init__(self, metadata: Metadata, segments: Segments, migration: ShardMigrator) -> None:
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
        if segment not in self._waiting and len(self._waiting) >= _SEGMENTS_MAX:
            self._dropped += 1
            return
        self._waiting.setdefault(segment, set()).add(index)
        self._reported.set()

    async def run(self) -> None:
        """Repair reported shards until cancelled."""
        await self._report_again(0, list(self._deferred))  # their timers ended with an earlier term as leader
        self._reported.set()
        async with trio.open_nursery() as nursery:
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
                finally:
                    del self._in_progress[segment]

        async with trio.open_nursery() as nursery:
            for _ in range(_CONCURRENCY):
                nursery.start_soon(work)
        return failed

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
        try:
            if not await self._migration.perform(Rebuild(segment, repair)):
                return _BUSY_RETRY_S
        except (SegmentLost, NoSpace, BrickFault) as failure:
            self._failed += 1
            self._problem = str(failure)
            return _RETRY_S
        self._repaired += len(repair)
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
