"""Merging of small segments, each of which takes an inode on every one of its bricks (ADR 80).

Every replica notes the small segments that it applies, and compaction's scan notes older ones. The data moves as in
compaction, so a concurrent change wins. A segment that cannot be merged now is noted again by the scan.
"""

from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, NoSpace
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.compaction import Collector, Compactor, run_time_sliced
from dwd.storage.maintenance.core.merge_plan import batches, planning_merge
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer

AGE_S: Final = 60.0  # many small files are deleted sooner
SEGMENTS_MIN: Final = 256  # fewer are left alone unless inodes are short
_POLL_S: Final = 1.0
_RETRY_S: Final = 5.0
_PAGE_SEGMENTS: Final = 512
_SPARE_INODES: Final = 4096  # inodes are short below this many, plus one for each waiting segment


@attrs.define(eq=False)
class SmallSegmentMerger:
    """The leader task that merges small segments."""

    _metadata: Metadata
    _compactor: Compactor
    _throttle: BackgroundThrottle
    _space: SpaceTracker
    _holds: GarbageHolds
    _collector: Collector
    _aging: set[SegmentId] = attrs.field(factory=set, init=False)
    _due_at: float = attrs.field(default=0.0, init=False)

    async def run(self) -> None:
        """Run until cancelled."""
        await run_periodic("segment-merge", _POLL_S, self._step, retry_on=(NoSpace, BrickFault), retry_s=_RETRY_S)

    @property
    def _noted(self) -> set[SegmentId]:
        return self._metadata.state.space_hints.small

    def _is_urgent(self) -> bool:
        return self._space.lacks_inodes_for(_SPARE_INODES + len(self._noted))

    async def _step(self) -> None:
        if self._is_urgent():
            await self._merge(sorted(self._noted))
        elif not self._aging and len(self._noted) >= SEGMENTS_MIN:
            self._aging, self._due_at = set(self._noted), trio.current_time() + AGE_S
        elif self._aging and trio.current_time() >= self._due_at:
            due, self._aging = self._aging, set()
            await self._merge(sorted(due & self._noted))

    async def _merge(self, numbers: list[SegmentId]) -> None:
        state, slicer = self._metadata.state, TimeSlicer()
        for first in range(0, len(numbers), _PAGE_SEGMENTS):
            if self._holds.by_backups():  # the old shards would stay, next to the new ones
                return
            page = numbers[first : first + _PAGE_SEGMENTS]
            try:
                for batch in batches(state, filter(None, map(state.find_segment, page))):
                    await self._merge_batch(batch)
            finally:
                self._noted.difference_update(page)  # a page that fails must not block the others
            await slicer.pause()

    async def _merge_batch(self, batch: list[Segment]) -> None:
        async with self._compactor.turn:
            plan = await run_time_sliced(planning_merge(self._metadata.state, batch))
            if not await self._compactor.perform(plan, frees_sources=True):
                return
        self._throttle.excuse(2 * plan.bytes)
        if self._is_urgent():
            await self._collector.collect()
        else:
            await self._throttle.spend(2 * plan.bytes, plan.protection.width + len(batch))
