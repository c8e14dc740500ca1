"""The segments that need healing, found from the bitmaps of the bricks that are not in order."""

from collections.abc import Callable, Collection, Iterator
from itertools import chain, islice, takewhile
from typing import Final

import attrs

from dwd.model.bitmaps import ids_in
from dwd.model.ids import BrickId
from dwd.model.segment import Segment
from dwd.placement.rendezvous import ShardPlacer
from dwd.placement.repair import DamagedSegment, has_target
from dwd.placement.target_selection import TargetSelector
from dwd.statemachine.cluster.holdings import Holdings, Run, chunks_of, file_bytes, find_segments, is_hidden, runs_on
from dwd.statemachine.schema.brick_index import ANY_BRICK, Layout
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.maintenance.core.cohorts import Cohort, cohorts_in
from dwd.storage.maintenance.crowding import CrowdedSegments
from dwd.storage.maintenance.healing_status import HealingCounters
from dwd.storage.maintenance.restripe import RestripePolicy
from dwd.storage.segments.diagnosis import FALLBACK, LEAVING, Diagnosis, SegmentDiagnoser, ShardAvailability, candidates
from dwd.system.runtime.time_slicing import TimeSlicer

_DIAGNOSED_MAX: Final = 1024  # beyond these, one segment stands for its cohort, so sizes and `blocked` are estimates
_CONDITIONS: Final = {
    ShardAvailability.GONE: "gone",
    ShardAvailability.AWAY: "offline",
    ShardAvailability.LEAVING: "leaving",
}


@attrs.frozen
class RepairBacklog:
    """The backlog at the start of a healing round."""

    _state: State
    _bricks: Bricks
    _diagnoser: SegmentDiagnoser
    _crowding: CrowdedSegments
    _holdings: Holdings

    def _conditions(self) -> dict[BrickId, str]:
        whereabouts = self._diagnoser.whereabouts()
        found = ((brick, whereabouts.get(brick, ShardAvailability.GONE)) for brick in self._holdings.by_brick)
        return {brick: _CONDITIONS[availability] for brick, availability in found if availability in _CONDITIONS}

    def _cohorts(self, first: int, *, with_all: bool) -> Iterator[tuple[Run, list[tuple[Cohort, int]]]]:
        conditions, missing, crowded = self._conditions(), self._diagnoser.missing, self._crowding.by_run
        bricks = {*conditions, *chain.from_iterable(missing.values()), *([ANY_BRICK] if with_all else [])}
        for run in runs_on(self._state, bricks, first):
            concentrated = crowded[run.number].concentrated if run.number in crowded else 0
            yield run, list(cohorts_in(run, conditions, missing.get(run.number, {}), concentrated))

    def _improvable(self) -> set[Layout]:
        """Return the fallback layouts for which a stronger mode fits now."""
        placer, cap = ShardPlacer(candidates(self._bricks, within_reserve=False)), self._bricks.in_service.cap
        fallbacks = (layout for layout in self._holdings.by_layout if layout.is_fallback and placer.bricks)
        best = {layout: placer.fitting(cap(layout.meant)) for layout in fallbacks}
        return {
            layout for layout, mode in best.items() if (mode.m, mode.k) > (layout.protection.m, layout.protection.k)
        }

    async def count(self, tally: HealingCounters, on_progress: Callable[[], None]) -> None:
        """Count the segments by their defects, and cross off the queued shards that no longer belong to their brick."""
        self._count_layouts(tally)
        await self._count_cohorts(tally, on_progress)

    def _count_layouts(self, tally: HealingCounters) -> None:
        improvable = self._improvable()
        tally.segments = self._holdings.total.segments
        for layout, record in self._holdings.by_layout.items():
            if layout.is_fallback:
                tally.add_fallbacks(layout.protection, record.segments, is_improvable=layout in improvable)

    async def _count_cohorts(self, tally: HealingCounters, on_progress: Callable[[], None]) -> None:
        slicer, diagnosed, unseen = TimeSlicer(), 0, set(self._diagnoser.missing)
        rest: dict[Cohort, tuple[Segment, int]] = {}
        for run, cohorts in self._cohorts(0, with_all=bool(self._crowding.by_run)):
            unseen.discard(run.number)
            self._cross_off(run)
            for cohort, bitmap in (row for row in cohorts if any(row[0][1:])):
                if diagnosed < _DIAGNOSED_MAX:
                    diagnosed += bitmap.bit_count()
                    for chunk in chunks_of(self._state, run.number, bitmap):
                        self._add(tally, chunk)
                        on_progress()
                        await slicer.pause()
                elif cohort in rest:
                    rest[cohort] = rest[cohort][0], rest[cohort][1] + bitmap.bit_count()
                elif found := find_segments(self._state, islice(ids_in(run.number, bitmap), 8)):
                    rest[cohort] = found[0], bitmap.bit_count()
            await slicer.pause_if_due()
        for cohort, (segment, count) in rest.items():
            record = self._holdings.by_layout.get(cohort.layout)
            self._add(tally, [segment], count, 0 if record is None else file_bytes(record) // record.segments)
        for number in unseen:
            self._cross_off(Run(number, {}, 0))

    def _cross_off(self, run: Run) -> None:
        if run.number in self._diagnoser.missing and not is_hidden(self._state, run.number):
            for brick in self._diagnoser.missing[run.number]:
                self._diagnoser.cross_off(run.number, brick, ~run.on(brick))

    def _add(self, tally: HealingCounters, segments: Collection[Segment], count: int = 1, size: int = 0) -> None:
        targets, policy = TargetSelector(candidates(self._bricks, within_reserve=True)), RestripePolicy(self._bricks)
        for diagnosis in self.diagnose(segments):
            tally.add(diagnosis, count, size)
            if diagnosis.is_degraded and diagnosis.margin >= 0:  # blocked even once the grace period has ended?
                is_placeable = has_target(DamagedSegment(diagnosis.segment, diagnosis.bad | diagnosis.offline), targets)
                tally.blocked += (
                    0 if is_placeable or policy.helps(diagnosis, self._state.volume.stored_bytes) else count
                )

    def diagnose(self, segments: Collection[Segment]) -> list[Diagnosis]:
        """Return the present defects of these segments."""
        whereabouts = self._diagnoser.whereabouts() if segments else {}
        found = (self._diagnoser.diagnose(segment, whereabouts) for segment in segments)
        return [diagnosis for diagnosis in found if diagnosis is not None]

    def chunks(self, urgency: int, first: int) -> Iterator[tuple[int, list[Diagnosis]]]:
        """Yield the segments that are at least this urgent, each chunk with its run, from run `first` on and around."""
        improvable, with_all = self._improvable(), urgency == FALLBACK

        def is_wanted(cohort: Cohort) -> bool:
            if cohort.gone or cohort.suspects:
                return max(0, cohort.margin) <= urgency and bool(cohort.margin >= 0 or cohort.suspects)
            if cohort.leaving:
                return urgency >= LEAVING
            is_too_wide = cohort.concentrated and not self._bricks.in_service.holds(cohort.layout.protection)
            return with_all and not cohort.offline and bool(is_too_wide or cohort.layout in improvable)

        before = takewhile(lambda row: row[0].number < first, self._cohorts(0, with_all=with_all)) if first else ()
        for run, cohorts in chain(self._cohorts(first, with_all=with_all), before):
            wanted = sum(bitmap for cohort, bitmap in cohorts if is_wanted(cohort))
            for chunk in chunks_of(self._state, run.number, wanted):
                yield run.number, [d for d in self.diagnose(chunk) if d.needs_work and d.urgency <= urgency]
