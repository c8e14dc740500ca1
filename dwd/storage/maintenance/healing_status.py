"""Counters and status of a healing round."""

from collections import Counter
from collections.abc import Mapping
from typing import Final, Literal

import attrs

from dwd.model.ids import SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.placement.repair import Repair
from dwd.placement.usage import shard_bytes
from dwd.storage.maintenance.read_repair import ReadRepairStatus
from dwd.storage.segments.diagnosis import FALLBACK, Diagnosis

_RATE_WINDOW_S: Final = 300.0  # of earlier rounds, in the measured rate


@attrs.frozen
class HealingStatus:
    """The status of the current or last healing round, and totals since startup."""

    state: Literal["whole", "healing", "waiting"]  # waiting: for a new brick, free space or an offline brick
    surveyed: bool  # a round has counted the segments; until then nothing is known
    segments: int
    waiting_segments: int  # degraded, or with shards on an ejected brick
    by_margin: Mapping[int, int]  # degraded segments by remaining redundancy; -1 means unreadable
    lost: int  # segments that cannot be read
    fallback: int  # segments with weaker protection than wanted
    offline: int  # segments waiting for an offline brick before anything is rebuilt
    no_brick: int  # shards without a target brick
    failed: int  # attempts in this round that failed on a brick fault or lack of space
    bytes_left: int  # to be written
    bytes_per_s: float  # the recent write rate
    shards_rebuilt: int
    bytes_rebuilt: int
    resynced: int  # shards found on bricks that came back online
    upgraded: int  # segments rewritten in a safer mode, or one closer to the wanted mode
    repairing: ReadRepairStatus
    unreadable: tuple[SegmentId, ...]  # a sample of the unreadable segments
    problem: str  # the most recent failure
    concentrated: int = 0  # segments that would not survive the loss of one of several failure domains
    blocked: int = 0  # degraded segments whose missing shards no brick can take
    margin: int | None = None  # the least remaining redundancy among degraded and fallback segments

    @property
    def zero_margin(self) -> int:
        """The number of segments with no redundancy left."""
        return self.by_margin.get(0, 0)

    @property
    def eta_s(self) -> float | None:
        """The estimated seconds remaining at the current rate, or None if unknown."""
        return self.bytes_left / self.bytes_per_s if self.bytes_per_s else None


@attrs.define
class HealingCounters:
    """The counts taken at the start of a round, reduced as repairs complete."""

    started: float = 0.0
    segments: int = 0
    degraded: int = 0
    by_margin: Counter[int] = attrs.Factory(Counter)
    by_urgency: Counter[int] = attrs.Factory(Counter)
    lost: int = 0
    at_fallback: int = 0
    concentrated: int = 0
    too_few_bricks: int = 0  # fallback segments for which nothing stronger fits
    leaving: int = 0
    offline: int = 0
    no_brick: int = 0
    blocked: int = 0
    margin: int | None = None
    failed: int = 0
    is_uncertain: bool = False  # a brick may lack shards that are not counted
    problem: str = ""
    bytes_left: int = 0
    bytes_to_move: int = 0  # read and written
    bytes_done: int = 0
    done: int = 0  # repairs and rewritten segments
    degraded_since: float | None = None

    @property
    def repairable(self) -> int:
        """The number of degraded segments that are readable and have a target brick."""
        return max(0, self.degraded - self.blocked - self.lost)

    def follow(self, earlier: "HealingCounters") -> None:
        """Continue the measurements of the previous round."""
        if self.repairable:  # segments that stay degraded must not use up the deadline of a later repair
            self.degraded_since = self.started if earlier.degraded_since is None else earlier.degraded_since
        if self.bytes_left and earlier.bytes_left:
            seconds = max(0.001, self.started - earlier.started)
            self.started -= min(seconds, _RATE_WINDOW_S)
            self.bytes_done = round(earlier.bytes_done * min(1.0, _RATE_WINDOW_S / seconds))

    def add(self, diagnosis: Diagnosis, count: int = 1, size: int = 0) -> None:
        """Count a diagnosed segment, or `count` like it whose shards have the mean size `size`."""
        segment = diagnosis.segment
        if diagnosis.is_degraded:
            self.degraded += count
            self.by_margin[max(-1, diagnosis.margin)] += count
            self._note_margin(diagnosis.margin)
        self.lost += count * diagnosis.is_lost
        self.leaving += count * (bool(diagnosis.leaving) and not diagnosis.is_degraded)
        self.concentrated += count * diagnosis.is_concentrated
        self.offline += count * (bool(diagnosis.offline) and not diagnosis.gone and not diagnosis.suspects)
        if diagnosis.needs_work:
            self.by_urgency[diagnosis.urgency] += count
        if diagnosis.needs_work and diagnosis.bad:
            total = count * (size or shard_bytes(segment))
            self.bytes_left += len(diagnosis.bad) * total
            self.bytes_to_move += (segment.protection.k + len(diagnosis.bad)) * total

    def add_fallbacks(self, protection: Protection, count: int, *, is_improvable: bool) -> None:
        """Count the segments of one fallback layout."""
        self.at_fallback += count
        self._note_margin(protection.m)
        if is_improvable:
            self.by_urgency[FALLBACK] += count
        else:
            self.too_few_bricks += count

    def _note_margin(self, margin: int) -> None:
        self.margin = margin if self.margin is None else min(self.margin, margin)

    def note_done(self, repair: Repair) -> None:
        """Record a completed repair."""
        self._subtract(repair.segment, len(repair.targets), repair.margin)
        self.done += 1

    def note_narrowed(self, diagnosis: Diagnosis) -> None:
        """Record that a segment with no target bricks was rewritten in a narrower mode."""
        self._subtract(diagnosis.segment, len(diagnosis.bad), diagnosis.margin)
        self.no_brick = max(0, self.no_brick - len(diagnosis.bad or diagnosis.leaving))

    def _subtract(self, segment: Segment, shards: int, margin: int) -> None:
        if margin in self.by_margin:
            self.degraded = max(0, self.degraded - 1)
            self.by_margin[margin] = max(0, self.by_margin[margin] - 1)
        self.bytes_left = max(0, self.bytes_left - shards * shard_bytes(segment))
        self.bytes_to_move = max(0, self.bytes_to_move - (shards + segment.protection.k) * shard_bytes(segment))
        self.bytes_done += shards * shard_bytes(segment)

    @property
    def is_unfinished(self) -> bool:
        """Whether another round should follow soon."""
        is_waiting = self.no_brick or self.failed or self.degraded or self.concentrated or self.is_uncertain
        return bool(is_waiting or self.at_fallback > self.too_few_bricks)

    def bytes_per_s(self, now: float) -> float:
        """Return the recent write rate."""
        return self.bytes_done / max(now - self.started, 0.001)
