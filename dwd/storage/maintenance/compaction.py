"""Compaction: copying live data into new segments so that dead segments can be freed.

This module also executes the plans for conversions, upgrades and mixed segments (see
`dwd.storage.maintenance.core.conversion_plan`).
"""

from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from heapq import nsmallest
from typing import Final, Protocol, TypeVar

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import BrickFault, NamespaceRefusal, NoSpace, SegmentLost
from dwd.model.ids import SegmentId
from dwd.model.limits import INLINE_VOLUME_BYTES_HIGH
from dwd.model.partition_ids import partition_of
from dwd.model.segment import Segment
from dwd.placement.rendezvous import ShardPlacer
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.namespace.queries import Move
from dwd.statemachine.schema.commands import Relocate, Relocation
from dwd.statemachine.schema.space_hints import LIVE_SHARE_MIN
from dwd.storage.maintenance.core.compaction_plan import (
    CompactionPlan,
    planning_compaction,
    planning_inline,
    planning_segments,
    runs_of,
)
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments, new_buffer
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.io_priority import YieldBudget
from dwd.system.runtime.time_slicing import TimeSlicer

_PERIOD_S = 1.0
_CONCURRENT_READS_MAX = 4
_IN_LOOP_BYTES_MAX = 128 * 1024  # copying this much from memory is cheaper than a thread handoff
_INLINE_PLANS_MAX = 8  # plans per round; together somewhat more than the high-water mark
_INLINE_AGE_S = 30.0  # inline data is packed after this long even if there is little of it
_URGENT_LIVE_SHARE = 0.95  # while space is short, a segment is compacted if that frees a twentieth of it
_NOTED_MAX = 256  # noted segments examined per round
_URGENT_PLANS_MAX = 64  # per round

_Plan = TypeVar("_Plan")


async def run_time_sliced(planning: Generator[None, None, _Plan]) -> _Plan:
    """Run a planner to completion, yielding to other tasks because it may scan many extents."""
    slicer = TimeSlicer()
    while True:
        try:
            next(planning)
        except StopIteration as end:
            plan: _Plan = end.value
            return plan
        await slicer.pause()


class Collector(Protocol):
    """The garbage collector, which frees the segments that compaction has emptied."""

    def wants_compaction(self) -> bool:
        """Return whether space is so short that mostly live segments should be compacted too."""

    async def collect(self) -> int:
        """Remove the dead segments."""


class Compactor:
    """The compaction task. It writes one segment at a time to limit its share of brick I/O."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        is_deferred: Callable[[], bool] = lambda: False,
        *,
        collector: Collector | None,
    ) -> None:
        """Initialize the compactor. `is_deferred` is called once for each round, and tells whether to skip it."""
        self._is_deferred = is_deferred
        self._metadata = metadata
        self._segments = segments
        self._yield_budget = YieldBudget(metadata.haste)
        self._position = SegmentId(0)
        self._inline_since = float("-inf")
        self.turn = trio.Lock()  # shared with defragmentation, so that the two do not copy the same extents
        self.collector: Final = collector
        self.segments_written = 0
        self.bytes_moved = 0

    async def run(self) -> None:
        """Pack inline data and compact segments periodically until cancelled."""
        # After an expected failure nothing has changed, and the next plan finds the same work.
        await run_periodic("compaction", _PERIOD_S, self._step, retry_on=(NoSpace, BrickFault))

    async def _step(self) -> None:
        async with self.turn:
            await self._inline()
            is_deferred = self._is_deferred()
            if self.collector is not None and self.collector.wants_compaction():
                await self._compact_urgently(self.collector)
            elif not (is_deferred or self._yield_budget.should_yield(_PERIOD_S)):
                await self._compact_noted_or_scan()

    async def _compact_noted_or_scan(self) -> None:
        """Compact where data has died, or else continue the scan, which takes a day for 44 million segments."""
        state, hints = self._metadata.state, self._metadata.state.space_hints.mostly_dead
        numbers = nsmallest(_NOTED_MAX, hints)
        hints.difference_update(numbers)
        segments = list(filter(None, map(state.find_segment, numbers)))
        plan, finished = await run_time_sliced(planning_segments(state, segments, self._segments.protection))
        with suppress(NoSpace):  # the scan retries it
            if plan.moves and await self.perform(plan, frees_sources=True):
                hints.update(segment.id for segment in segments[finished:])
                return
        await self._compact()

    async def _compact_urgently(self, collector: Collector) -> None:
        """Compact without pauses, beginning where data has recently died."""
        hints = self._metadata.state.space_hints.partly_dead
        for _ in range(_URGENT_PLANS_MAX):
            written, known = self.segments_written, set(hints)
            if known:
                self._position = SegmentId(min(known) - 1)
            await self._compact(self._urgent_live_share())
            if self._position:
                known = {min(known, default=self._position), *(number for number in known if number <= self._position)}
            hints -= known
            if self.segments_written != written:
                await collector.collect()  # the copy may have taken reserved space
            elif not hints:
                return
            if not collector.wants_compaction():
                return
            await trio.lowlevel.checkpoint()

    def _urgent_live_share(self) -> float:
        """Return the live share below which a copy frees space, although it may get a narrower mode."""
        bricks = self._segments.brick_set
        placer, usual = (
            ShardPlacer(bricks.writable(within_reserve=True)),
            bricks.in_service.fitting(self._segments.protection),
        )
        if not placer.bricks:
            return LIVE_SHARE_MIN
        return max(LIVE_SHARE_MIN, _URGENT_LIVE_SHARE * min(1.0, usual.overhead / placer.fitting(usual).overhead))

    async def _inline(self) -> None:
        waiting = self._metadata.state.volume.inline_bytes
        now = trio.current_time()
        if not waiting:
            self._inline_since = now
        if waiting <= INLINE_VOLUME_BYTES_HIGH and now - self._inline_since < _INLINE_AGE_S:
            return
        self._inline_since = now
        await self.pack_inline()

    async def pack_inline(self) -> None:
        """Move the current inline data into segments. Raises NoSpace, BrickFault."""
        waiting = self._metadata.state.volume.inline_bytes
        for _ in range(_INLINE_PLANS_MAX):
            plan = await run_time_sliced(planning_inline(self._metadata.state, self._segments.protection))
            if not plan.moves:
                return
            await self.perform(plan)
            waiting -= plan.bytes
            if waiting <= 0:
                return  # stop here, or newly arriving data would produce a series of tiny segments

    async def _compact(self, live_share: float = LIVE_SHARE_MIN) -> None:
        planning = planning_compaction(self._metadata.state, self._position, self._segments.protection, live_share)
        plan, following = await run_time_sliced(planning)
        if not (plan.moves or following):
            self._yield_budget.caught_up()
        moved = 0
        with suppress(NoSpace):  # too few bricks may have space to keep this data's redundancy
            moved = await self.perform(plan, frees_sources=True) if plan.moves else 0
        # Skip past data that cannot be moved so that it does not block the rest; the next cycle retries it.
        self._position = following if moved else max((m.extent.segment for m in plan.moves), default=following)

    async def perform(self, plan: CompactionPlan, *, frees_sources: bool = False) -> int:
        """Copy a plan's data into a new segment for each partition, repoint the extents, and return how many moved.

        Extents that changed concurrently stay where they are. So do unreadable ones, which scrub and fsck report. With
        `frees_sources`, the copy may use the reserve of the bricks that it will free space on.

        Raises:
            NoSpace, BrickFault: nothing was changed.
        """
        moves: dict[int, list[Move]] = {}
        for move in plan.moves:
            moves.setdefault(partition_of(move.number), []).append(move)
        moved = 0
        for partition, partition_moves in moves.items():
            try:
                part = CompactionPlan(tuple(partition_moves), plan.protection)
                moved += await self._perform(part, partition, frees_sources=frees_sources)
            except NamespaceRefusal as refusal:
                if refusal.number != MOVED:  # otherwise the group that has the partition sweeps the new shards
                    raise
        return moved

    async def _perform(self, plan: CompactionPlan, partition: int, *, frees_sources: bool) -> int:
        buffer, relocations = await self._copy(plan)
        position = sum(relocation.length for relocation in relocations)
        if not relocations:
            return 0
        margin, number = self._margin(plan), self._metadata.new_segment_id(partition)
        freed = frozenset(brick for source in self._sources(plan) for brick in source.bricks if frees_sources)
        segment = await self._segments.write(number, buffer, position, plan.protection, margin, freed)
        on_referenced = partial(self._segments.in_flight.discard, segment.id)
        done = await self._metadata.perform(Relocate(segment, tuple(relocations)), on_referenced)
        self.segments_written += 1
        self.bytes_moved += position
        return done.value

    async def _copy(self, plan: CompactionPlan) -> tuple[bytearray, list[Relocation]]:
        """Read a plan's data in the order in which it is stored, and lay it out in the order of the plan."""
        found: dict[int, bytes] = {}  # by the identity of the move

        async def read(run: list[Move]) -> None:
            found.update((id(move), bytes(raw)) for move, raw in await self._readable(run))
            await trio.lowlevel.checkpoint()

        stored = sorted((m for m in plan.moves if not m.extent.inline), key=lambda m: (m.extent.segment, m.extent.at))
        await for_each(runs_of(stored), _CONCURRENT_READS_MAX, read)
        buffer, position, relocations = new_buffer(plan.bytes), 0, []
        for move in plan.moves:
            if raw := move.extent.data or found.pop(id(move), b""):
                buffer[position : position + len(raw)] = raw
                relocations.append(move.relocation(position))
                position += len(raw)
        return buffer, relocations

    def _sources(self, plan: CompactionPlan) -> list[Segment]:
        numbers = {move.extent.segment for move in plan.moves if not move.extent.inline}
        return list(filter(None, map(self._metadata.state.find_segment, numbers)))

    def _margin(self, plan: CompactionPlan) -> int:
        """Return the redundancy to preserve: the best among the source segments, capped at the plan's parity."""
        online, sources = self._segments.bricks, self._sources(plan)
        margins = (sum(brick in online for brick in source.bricks) - source.protection.k for source in sources)
        return min(plan.protection.m, max([0, *margins]))

    async def _readable(self, run: list[Move]) -> list[tuple[Move, Buffer]]:
        """Return the readable moves of a run with their data. Damage in or between them blocks no others."""
        first, last = run[0].extent, run[-1].extent
        try:
            raw = memoryview(await self._read(first.segment, first.at, last.at + last.length - first.at))
        except SegmentLost:
            return [] if len(run) == 1 else [found for move in run for found in await self._readable([move])]
        return [(move, raw[move.extent.at - first.at :][: move.extent.length]) for move in run]

    async def _read(self, number: SegmentId, at: int, length: int) -> Buffer:
        segment = self._metadata.state.find_segment(number)
        if segment is None:
            raise SegmentLost(f"segment {number:016x} was freed after the plan was made")
        data = self._segments.read_nowait(segment, at, length) if length <= _IN_LOOP_BYTES_MAX else None
        return data or await self._segments.read(segment, at, length)
