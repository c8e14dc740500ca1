"""Verification of suspect shards before a segment is declared unreadable because of them.

A shard may be wrongly suspected: it stays queued for a while after its repair, and a reader reports a shard that
was moved during the read.
"""

from collections.abc import Collection
from typing import Final

from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.placement.loss_analysis import margin, missing_shards
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.loss_impact import BadShards
from dwd.storage.segments.segments import Segments

_SEGMENTS_MAX: Final = 64  # segments verified at most; more than this indicates real damage


class SuspectShards:
    """The suspect shards that affect one query about the loss of the bricks in `gone`."""

    def __init__(self, bad: BadShards, gone: Collection[BrickId]) -> None:
        self._bad = bad
        self._gone = gone
        self._decisive: dict[SegmentId, Collection[ShardIndex]] = {}
        self._intact: set[tuple[SegmentId, ShardIndex, BrickId]] = set()

    def bad(self, segment: Segment) -> Collection[ShardIndex]:
        """Return a segment's bad shards, excluding those verified as intact. Not thread-safe."""
        left = [index for index in self._bad(segment) if (segment.id, index, segment.bricks[index]) not in self._intact]
        is_decisive = left and margin(segment, missing_shards(segment, self._gone, left)) < 0
        if is_decisive and len(self._decisive) < _SEGMENTS_MAX:
            self._decisive[segment.id] = left
        return left

    async def verify(self, state: State, segments: Segments) -> bool:
        """Verify the suspects that made a segment unreadable, and return whether there were any."""
        for number, indices in self._decisive.items():
            segment = state.find_segment(number)
            for index in indices:
                if segment is not None and await segments.is_intact(segment, index):
                    self._intact.add((number, index, segment.bricks[index]))
        return bool(self._decisive)
