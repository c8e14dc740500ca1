"""Diagnosis of a segment from its recorded shard locations and the condition of those bricks.

An offline brick is expected back within a grace period. Its shards count as missing when ranking urgency, but are not
rebuilt. A shard that is queued as missing is only suspect and must be checked first, because the queue may be out of
date.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Final

import attrs
import trio

from dwd.model.bitmaps import locate
from dwd.model.buckets import is_bucket
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.placement.rendezvous import Candidate
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.bricks.bricks import Bricks

LEAVING: Final = 1_000  # urgency of a complete segment on an ejected brick: after all degraded ones
FALLBACK: Final = 2_000  # urgency of a complete segment with weaker protection than wanted, or concentrated


class ShardAvailability(Enum):
    """The availability of a shard, as implied by its brick."""

    HERE = "here"
    AWAY = "away"  # offline, but expected back
    GONE = "gone"  # removed, or offline for too long
    LEAVING = "leaving"  # readable, but on an ejected brick


@attrs.frozen
class Diagnosis:
    """The defects of one segment."""

    segment: Segment
    gone: frozenset[ShardIndex] = frozenset()
    offline: frozenset[ShardIndex] = frozenset()
    suspects: frozenset[ShardIndex] = frozenset()  # probably missing from an online brick
    leaving: frozenset[ShardIndex] = frozenset()
    is_concentrated: bool = False  # losing one failure domain would make it unreadable

    @property
    def margin(self) -> int:
        """The number of further shards that can be lost; negative if the segment is unreadable."""
        return self.segment.protection.m - len(self.gone) - len(self.offline) - len(self.suspects)

    @property
    def is_lost(self) -> bool:
        """Whether the segment is known to be unreadable at present."""
        return self.margin < 0 and not self.suspects

    @property
    def urgency(self) -> int:
        """The healing priority; lower values go first."""
        if self.gone or self.suspects:
            return max(0, self.margin)
        return LEAVING if self.leaving else FALLBACK

    @property
    def is_degraded(self) -> bool:
        """Whether any shard is missing, offline or suspect."""
        return bool(self.gone or self.offline or self.suspects)

    @property
    def needs_work(self) -> bool:
        """Whether healing can improve the segment, given a target brick."""
        at_fallback = (self.segment.is_fallback or self.is_concentrated) and not self.offline
        return not self.is_lost and bool(self.gone or self.suspects or self.leaving or at_fallback)

    @property
    def bad(self) -> frozenset[ShardIndex]:
        """The shards to rebuild. Intact ones are included only while the rest suffice to read the segment."""
        missing = self.gone | self.suspects
        spare = max(0, self.segment.protection.m - len(missing) - len(self.offline))
        return missing | frozenset(sorted(self.leaving)[:spare])


class SegmentDiagnoser:
    """A classifier of segments based on the current state of the bricks."""

    def __init__(self, bricks: Bricks, grace_s: float) -> None:
        self._bricks = bricks
        self._grace_s = grace_s
        self.missing: dict[int, dict[BrickId, int]] = {}  # the bitmaps of the repair queue, by run and brick
        self.crossed_off: dict[tuple[BrickId, int], int] = {}  # entries that the caller has yet to take off the queue

    def whereabouts(self) -> Mapping[BrickId, ShardAvailability]:
        """Return the availability of every known brick. An unknown brick counts as gone."""
        now = trio.current_time()
        return {number: self._availability_of(number, record, now) for number, record in self._bricks.records().items()}

    def _availability_of(self, number: BrickId, record: BrickRecord, now: float) -> ShardAvailability:
        if self._bricks.find(number) is not None:
            return (
                ShardAvailability.LEAVING if record.admin_state is BrickAdminState.EJECTED else ShardAvailability.HERE
            )
        if is_bucket(number) and record.admin_state is not BrickAdminState.REMOVED:
            return ShardAvailability.HERE  # an outage has its own finding, and nothing can be repaired during it
        expected = (
            record.admin_state is BrickAdminState.ACTIVE and now - self._bricks.condition(number).since < self._grace_s
        )
        return ShardAvailability.AWAY if expected else ShardAvailability.GONE

    def next_grace_s(self) -> float:
        """Return the seconds until the next offline brick's grace period ends, or infinity."""
        now = trio.current_time()
        ends = [
            self._bricks.condition(number).since + self._grace_s - now
            for number, availability in self.whereabouts().items()
            if availability is ShardAvailability.AWAY
        ]
        return min(ends, default=float("inf"))

    def diagnose(self, segment: Segment, whereabouts: Mapping[BrickId, ShardAvailability]) -> Diagnosis | None:
        """Return the segment's diagnosis, or None if it is healthy."""
        availabilities = [whereabouts.get(brick, ShardAvailability.GONE) for brick in segment.bricks]
        suspects = self.suspects(segment) if self.missing else frozenset()
        is_concentrated = self._bricks.in_service.is_concentrated(segment)
        is_complete = not suspects and availabilities.count(ShardAvailability.HERE) == len(availabilities)
        if not segment.is_fallback and is_complete and not is_concentrated:
            return None

        def shards_with(wanted: ShardAvailability) -> frozenset[ShardIndex]:
            found = (ShardIndex(index) for index, availability in enumerate(availabilities) if availability is wanted)
            return frozenset(index for index in found if index not in suspects)

        return Diagnosis(
            segment,
            gone=shards_with(ShardAvailability.GONE),
            offline=shards_with(ShardAvailability.AWAY),
            suspects=suspects,
            leaving=shards_with(ShardAvailability.LEAVING),
            is_concentrated=is_concentrated,
        )

    def suspects(self, segment: Segment) -> frozenset[ShardIndex]:
        """Return the shards that are queued as missing from online bricks."""
        run, bit = locate(segment.id)
        missing = self.missing.get(run, {})
        return frozenset(
            ShardIndex(index)
            for index, brick in enumerate(segment.bricks)
            if missing.get(brick, 0) & bit and self._bricks.find(brick) is not None
        )

    def found(self, segment: SegmentId, bricks: Iterable[BrickId]) -> None:
        """Record that these bricks have their shards of a segment."""
        run, bit = locate(segment)
        for brick in bricks:
            self.cross_off(run, brick, bit)

    def cross_off(self, run: int, brick: BrickId, bitmap: int) -> None:
        """Record that a brick does not lack shards of these segments."""
        if bitmap := bitmap & self.missing.get(run, {}).get(brick, 0):
            self.missing[run][brick] ^= bitmap
            self.crossed_off[brick, run] = self.crossed_off.get((brick, run), 0) | bitmap


def candidates(bricks: Bricks, *, within_reserve: bool) -> list[Candidate]:
    """Return every known disk as a placement candidate, with weight 0 if it is not writable."""
    weights = {candidate.brick: candidate.weight for candidate in bricks.writable(within_reserve=within_reserve)}
    return [
        Candidate(number, weights.get(number, 0.0), bricks.domain(number))
        for number in bricks.records()
        if number != NO_BRICK and not is_bucket(number)
    ]
