"""Planning for the merging of small segments. dwd.storage.maintenance.small_segments executes the plans."""

from collections import defaultdict
from collections.abc import Generator, Iterable
from typing import Final

from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.partition_ids import segment_partition
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.geo import outbox
from dwd.statemachine.namespace.queries import Move, live_extents_in_ranges
from dwd.statemachine.schema.space_hints import SMALL_SEGMENT_BYTES
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan

SOURCES_MIN: Final = SEGMENT_BYTES_MAX // SMALL_SEGMENT_BYTES  # so many always fit in one segment
_SOURCES_MAX: Final = 128  # this and the next bound the time of one Relocate
_MOVES_MAX: Final = 1024


def batches(state: State, segments: Iterable[Segment]) -> list[list[Segment]]:
    """Group segments of one partition and protection that fit in one, except those that a region has yet to fetch."""
    shipped = max(outbox.common(state), state.volume.outbox_after) if state.volume.region else 0
    is_shipping = state.volume.region and shipped < outbox.last(state)
    found = defaultdict[tuple[int, Protection], list[list[Segment]]](lambda: [[]])
    for segment in segments:
        if segment.live <= segment.length and not (is_shipping and segment.changed > shipped):
            alike = found[segment_partition(segment.id), segment.meant]
            if len(alike[-1]) == _SOURCES_MAX or sum(each.live for each in (*alike[-1], segment)) > SEGMENT_BYTES_MAX:
                alike.append([])
            alike[-1].append(segment)
    return [batch for alike in found.values() for batch in alike if len(batch) >= SOURCES_MIN]


def planning_merge(state: State, batch: list[Segment]) -> Generator[None, None, CompactionPlan]:
    """Plan to empty the segments of a batch. The plan has no moves if it would free too few.

    A segment stays if it has many files, or if something that cannot be moved holds a part of it, such as a change
    that may be rolled back. This generator yields after each segment.
    """
    moves: list[Move] = []
    emptied = 0
    for segment in batch:
        contents = state.contents(segment.id)
        if len(contents) <= min(_MOVES_MAX // SOURCES_MIN, _MOVES_MAX - len(moves)):
            live = list(live_extents_in_ranges(state, segment, contents))
            if sum(move.extent.length for move in live) == segment.live and len(moves) + len(live) <= _MOVES_MAX:
                moves += live
                emptied += 1
        yield
    moves.sort(key=lambda move: (move.number, move.offset))  # adjacent extents are then joined
    return CompactionPlan(tuple(moves) if emptied >= SOURCES_MIN else (), batch[0].meant)
