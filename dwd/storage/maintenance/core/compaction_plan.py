"""Compaction planning for mostly dead segments and for inline data.

The plans are pure; dwd.storage.maintenance.compaction executes them. A segment is compacted when less than half of it
is live, or sooner if space is short. All data in a new segment has one protection, that of the files it belongs to.
"""

from collections.abc import Generator, Iterable, Sequence
from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Extent, Segment
from dwd.model.units import KIB
from dwd.statemachine.namespace.policies import effective
from dwd.statemachine.namespace.queries import Move, live_extents_in_ranges
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.space_hints import LIVE_SHARE_MIN
from dwd.statemachine.schema.state import State

_SCAN_ROWS: Final = 512  # rows examined per plan, to bound planning time
_LOOKUP_RANGES: Final = 256  # ranges looked up between yields: about five milliseconds
_GAP_BYTES_MAX: Final = 64 * KIB  # reading a dead gap up to this size is cheaper than a second read


@attrs.frozen
class CompactionPlan:
    """The moves for at most one new segment, and that segment's protection."""

    moves: tuple[Move, ...]
    protection: Protection

    @property
    def bytes(self) -> int:
        """The length of the new segment."""
        return sum(move.extent.length for move in self.moves)


def runs_of(moves: Iterable[Move]) -> list[list[Move]]:
    """Group consecutive moves that are close together in one segment, so that each group is read at once."""
    runs: list[list[Move]] = []
    for move in moves:
        if runs and _is_close_behind(runs[-1][-1].extent, move.extent):
            runs[-1].append(move)
        else:
            runs.append([move])
    return runs


def _is_close_behind(before: Extent, extent: Extent) -> bool:
    gap = extent.at - before.at - before.length
    return not extent.inline and extent.segment == before.segment and 0 <= gap <= _GAP_BYTES_MAX


def bounded(moves: Iterable[Move], protection: Protection) -> CompactionPlan:
    """Return a plan with the longest prefix of `moves` that fits in one segment."""
    chosen: list[Move] = []
    total = 0
    for move in moves:
        total += move.extent.length
        if total > SEGMENT_BYTES_MAX or len(chosen) == SEGMENT_RANGES_MAX:
            break
        chosen.append(move)
    return CompactionPlan(tuple(chosen), protection)


def planning_inline(state: State, default: Protection) -> Generator[None, None, CompactionPlan]:
    """Plan to pack inline data, file by file, for the files that have the same protection as the first.

    This generator yields as planning_compaction() does, because a file may have a million other extents.
    """
    rows = state.store.range(*keys.table(b"B"), _SCAN_ROWS)
    numbers = [number for key, _ in rows if not state.is_reaped_in_part(number := InodeNumber(keys.number_of(key)))]
    wanted = [effective(state, number, default) for number in numbers]
    protection = wanted[0] if wanted else default
    moves: list[Move] = []
    total = examined = 0
    for number in [
        number for number, file_protection in zip(numbers, wanted, strict=True) if file_protection == protection
    ]:
        goal = min(total + state.inline_bytes(number), SEGMENT_BYTES_MAX)
        for offset, extent in state.extents(number, 0, FILE_BYTES_MAX):
            if extent.data:
                moves.append(Move(number, offset, extent))
                total += extent.length
            examined += 1
            if not examined % _LOOKUP_RANGES:
                yield
            if total >= goal or len(moves) == SEGMENT_RANGES_MAX:
                break
        if total >= SEGMENT_BYTES_MAX or len(moves) == SEGMENT_RANGES_MAX:
            break
    return bounded(moves, protection)


def planning_compaction(
    state: State, after: SegmentId, default: Protection, live_share: float = LIVE_SHARE_MIN
) -> Generator[None, None, tuple[CompactionPlan, SegmentId]]:
    """Plan to move the live data of the segments with ids above `after` of which less than `live_share` is live.

    Return the plan and the id to resume after (0: from the start). The plan covers the first protection found; data
    with another protection is left for the next plan. The small segments that it passes are noted for merging.

    This generator yields every few milliseconds, and the state may change meanwhile. Extents that have changed are
    skipped when the plan is applied.
    """
    start = keys.segment(SegmentId(after + 1))
    segments = [records.SEGMENT.decode(raw) for _, raw in state.store.range(start, keys.table(b"S")[1], _SCAN_ROWS)]
    for segment in segments:
        state.space_hints.note_if_small(segment)
    plan, finished = yield from planning_segments(state, segments, default, live_share)
    if finished == len(segments) < _SCAN_ROWS:
        return plan, SegmentId(0)
    return plan, segments[finished - 1].id if finished else after


def planning_segments(
    state: State, segments: Sequence[Segment], default: Protection, live_share: float = LIVE_SHARE_MIN
) -> Generator[None, None, tuple[CompactionPlan, int]]:
    """Like planning_compaction() for given segments. Return the plan and how many of the first need no further one."""
    packing = _CompactionPlanBuilder(state, default)
    finished = len(segments)
    for position, segment in enumerate(segments):
        if segment.live < segment.length * live_share:
            live_moves: list[Move] = []
            contents = state.contents(segment.id)
            for first in range(0, len(contents), _LOOKUP_RANGES):
                ranges = contents[first : first + _LOOKUP_RANGES]
                live_moves += live_extents_in_ranges(
                    state,
                    segment,
                    (packed_range for packed_range in ranges if not state.is_reaped_in_part(packed_range.inode)),
                )
                yield
            alike = packing.alike(live_moves)
            if not packing.fits(alike):
                # A segment too large for one plan is split over several, of which this is the first.
                plan = packing.plan() if packing.moves else bounded(alike, packing.protection)
                return plan, min(finished, position)
            packing.add(alike)
            if len(alike) < len(live_moves):
                finished = min(finished, position)
    return packing.plan(), finished


class _CompactionPlanBuilder:
    """A builder for the moves into one segment, all with the protection of the first."""

    def __init__(self, state: State, default: Protection) -> None:
        self._state = state
        self._default = default
        self._wanted: dict[InodeNumber, Protection] = {}
        self._bytes = 0
        self.protection = default
        self.moves: list[Move] = []

    def alike(self, living: list[Move]) -> list[Move]:
        """Return the moves that have this segment's protection."""
        if not self.moves and living:
            self.protection = self._protection_of(living[0].number)
        return [move for move in living if self._protection_of(move.number) == self.protection]

    def fits(self, moves: list[Move]) -> bool:
        """Return whether all of `moves` fit in the segment."""
        size = self._bytes + sum(move.extent.length for move in moves)
        return size <= SEGMENT_BYTES_MAX and len(self.moves) + len(moves) <= SEGMENT_RANGES_MAX

    def add(self, moves: list[Move]) -> None:
        """Add moves to the plan."""
        self.moves += moves
        self._bytes += sum(move.extent.length for move in moves)

    def plan(self) -> CompactionPlan:
        """Return the plan built so far."""
        return CompactionPlan(tuple(self.moves), self.protection)

    def _protection_of(self, number: InodeNumber) -> Protection:
        known = self._wanted.get(number)
        if known is None:
            known = self._wanted[number] = effective(self._state, number, self._default)
        return known
