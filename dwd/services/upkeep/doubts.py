"""Shards that count as bad and may be sound: looked at before a segment is called unreadable for their sake.

A census does not know what was moved to its brick since, and a reader reports a shard that was moved away under him.
"""

from collections.abc import Collection
from typing import Final

from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.namespace.state import State
from dwd.placement.losses import margin, missing_shards
from dwd.services.segments.segments import Segments
from dwd.services.upkeep.exposure import BadShards

_SEGMENTS_MAX: Final = 64  # are looked at; more than so many are no accident


class Doubts:
    """Of one question: what becomes of segments without the bricks `gone`."""

    def __init__(self, bad: BadShards, gone: Collection[BrickId]) -> None:
        self._bad = bad
        self._gone = gone
        self._decisive: dict[SegmentId, Collection[ShardIndex]] = {}
        self._sound: set[tuple[SegmentId, ShardIndex, BrickId]] = set()

    def bad(self, segment: Segment) -> Collection[ShardIndex]:
        """As BadShards, but for what was found sound. For one thread at a time."""
        left = [one for one in self._bad(segment) if (segment.id, one, segment.bricks[one]) not in self._sound]
        is_decisive = left and margin(segment, missing_shards(segment, self._gone, left)) < 0
        if is_decisive and len(self._decisive) < _SEGMENTS_MAX:
            self._decisive[segment.id] = left
        return left

    async def look(self, state: State, segments: Segments) -> bool:
        """Read those that made a segment unreadable, where they are now; whether there were any."""
        for number, indices in self._decisive.items():
            segment = state.find_segment(number)
            for index in indices:
                if segment is not None and await segments.is_sound(segment, index):
                    self._sound.add((number, index, segment.bricks[index]))
        return bool(self._decisive)
