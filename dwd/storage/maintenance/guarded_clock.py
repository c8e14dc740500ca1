"""The clock that decides when the trash, snapshots, their pins and abandoned uploads expire (ADR 73)."""

import math
from collections.abc import Iterator
from typing import Final

import trio

from dwd.model.display import shown_duration
from dwd.model.errors import DwError
from dwd.model.units import NS_PER_S
from dwd.ports import SteadyClock, WallClock
from dwd.statemachine.schema import keys
from dwd.storage.maintenance.core.timeline import JUMP_NS_MIN, UNSAVED_NS_MAX, Timeline
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt, run_periodic
from dwd.wire import health, metrics_node
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

SNAPSHOT_PINS: Final = "snapshot pins"  # a kind of document
_NAME: Final = "expiry"
_POLL_S: Final = 1.0
_SAVE_NS_MIN: Final = 60 * NS_PER_S  # the interval then doubles, so that an idle volume rarely changes
_STOP_S_MAX: Final = 1.0
_WARNING_NS: Final = 3600 * NS_PER_S


class GuardedClock:
    """The time that a group's leaders have measured. It is stored only while something is waiting to expire."""

    def __init__(self, metadata: Metadata, wall: WallClock, steady: SteadyClock) -> None:
        self._metadata = metadata
        self._wall = wall
        self._steady = steady
        self._stored = Documents(metadata, "timelines", Timeline, 1)
        self._timeline: Timeline | None = None  # set on the leader
        self._measured_at = steady.now_ns()
        self._offset = wall.now_ns() - self._measured_at
        self._jump = 0  # the sum of the recent jumps
        self._jumped_at = -math.inf

    def now_ns(self) -> int:
        """Return the wall-clock time, for names and timestamps."""
        return self._wall.now_ns()

    def has_elapsed(self, start_ns: int, end_ns: int) -> bool:
        """Return whether the length of a period has been measured since the wall clock showed its start."""
        if self._metadata.state.volume.region and end_ns > self.now_ns():
            return False  # the timestamp may be from another region's clock
        return self.timeline().age(start_ns) >= end_ns - start_ns

    def timeline(self) -> Timeline:
        """Return the measurements so far. On a follower, they may be an hour old."""
        if self._timeline is None:
            return self._stored.get(_NAME) or Timeline()
        before, self._measured_at = self._measured_at, self._steady.now_ns()
        self._timeline = self._timeline.advanced(self.now_ns(), self._measured_at - before)
        return self._timeline

    async def run(self) -> None:
        """Measure time until cancelled. Runs on the leader."""
        stored = self.timeline()
        if not self._recent_jump():
            self._jump, self._jumped_at = stored.jump_to(self.now_ns()), self._steady.now_ns()
        self._timeline, self._measured_at = stored.resumed(self.now_ns()), self._steady.now_ns()
        try:
            await run_periodic("guarded-clock", _POLL_S, self._save_if_due, at_once=True, retry_on=DwError)
        finally:
            self._timeline = None

    def _is_needed(self) -> bool:
        state = self._metadata.state
        ranges = (keys.table(b"0"), keys.documents(SNAPSHOT_PINS))
        return any(snapshot.expires for snapshot in state.snapshots.by_id.values()) or any(
            any(state.store.range(start, end, 1)) for start, end in ranges
        )

    async def _save_if_due(self) -> None:
        span = self.timeline().spans[-1]
        if (stored := self._stored.get(_NAME)) is not None and (saved := stored.spans[-1]).first == span.first:
            interval = min(max(saved.measured, _SAVE_NS_MIN), UNSAVED_NS_MAX - _SAVE_NS_MIN)
            if span.measured - saved.measured < interval:
                return
        await self._save()

    async def _save(self) -> None:
        timeline = self.timeline() if self._is_needed() else None
        if timeline != self._stored.get(_NAME):
            await self._stored.update(_NAME, lambda _: timeline)

    async def before_stop(self) -> None:
        """Store the leader's latest measurements if that is quick. Losing them only delays expiry."""
        if self._timeline is not None:
            with trio.move_on_after(_STOP_S_MAX), Attempt("guarded-clock"):
                await self._save()

    def _recent_jump(self) -> int:
        """Return by how much this node's wall clock has jumped within the last hour, less any correction."""
        now = self._steady.now_ns()
        before, self._offset = self._offset, self.now_ns() - now
        if now - self._jumped_at > _WARNING_NS:
            self._jump = 0
        if abs(self._offset - before) >= JUMP_NS_MIN:
            self._jump, self._jumped_at = self._jump + self._offset - before, now
        return self._jump if abs(self._jump) >= JUMP_NS_MIN else 0

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for an hour after a jump, or until it has been undone."""
        if jump := self._recent_jump():
            direction, size = "forward" if jump > 0 else "back", shown_duration(abs(jump) / NS_PER_S)
            text = f"the system clock has moved {direction} by {size}; the trash and snapshots do not expire early"
            yield Symptom(health.CLOCK_JUMPED, "clock", text)

    def readings(self) -> Iterator[Reading]:
        """Yield the size of a recent jump."""
        yield Reading(metrics_node.CLOCK_JUMP, {(): self._recent_jump() / NS_PER_S})
