"""Scrub: reading every shard within a set period, so that damage is found while it can be repaired.

The pace is derived from the remaining bytes and time, to minimize the impact on other work. Damage is reported to the
healer, not repaired here. Progress survives a restart. A pass ends by verifying the metadata mirrors and superblocks on
the bricks. Checking the metadata's consistency is left to fsck.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import attrs
import trio

from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.model.units import DAY_S, NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import RecordScrub
from dwd.statemachine.schema.records import ScrubRecord
from dwd.storage.maintenance.convert_mixed import MixedSegmentConverter
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.admin.protocol import Progress

_BEGINNING: Final = SegmentId(0)
_PERIOD_FRACTION: Final = 0.9  # fraction of the period after which a pass should be done and the next one starts
_RECORD_INTERVAL_S: Final = 60.0
_RECORD_INTERVAL_SEGMENTS: Final = 1000
_CHUNK: Final = 64  # rows
_PAUSE_S: Final = 3600.0  # maximum interval between two segments, and between recounts of the remaining bytes
_OUTAGE_S: Final = 5.0  # poll interval while the bucket is offline
_SHOW_S: Final = 0.5
_MANUAL_CONCURRENCY: Final = 4  # segments read concurrently by a manually started pass


@attrs.frozen
class ScrubStatus:
    """The status of the current or last scrub pass."""

    running: bool
    hurried: bool  # started manually, and so uses the whole budget
    started: int  # ns since 1970; 0: never
    finished: int  # ns since 1970; 0: not yet
    segments: int
    bytes: int
    damaged: int  # shards, mirrors and superblocks
    unread: int  # shards skipped on offline bricks since this node took over the pass
    bytes_left: int
    deadline: int  # ns since 1970; all data must be read by then
    margin_s: float  # seconds by which the pass would beat the deadline at its current pace

    @property
    def bytes_total(self) -> int:
        """The size of the whole pass in bytes."""
        return self.bytes + self.bytes_left


@attrs.define
class _Pass:
    """The progress of one pass over all segments."""

    started: int
    cursor: SegmentId = _BEGINNING
    finished: int = 0
    segments: int = 0
    bytes: int = 0
    damaged: int = 0
    unread: int = 0

    def note(self) -> RecordScrub:
        """Return the command that records this progress."""
        return RecordScrub(self.started, self.cursor, self.finished, self.segments, self.bytes, self.damaged)


class Scrubber:
    """The task that verifies the segments in id order."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        metadata: Metadata,
        segments: Segments,
        mixed_converter: MixedSegmentConverter,
        throttle: BackgroundThrottle,
        clock: WallClock,
        *,
        period_s: float = 14 * DAY_S,
        bucket_period_s: float = 14 * DAY_S,
        after_pass: Sequence[Callable[[], Awaitable[int]]],
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._mixed_converter = mixed_converter
        self._throttle = throttle
        self._clock = clock
        self._disk_period_s = period_s
        self.bucket_period_s: Final = bucket_period_s  # applies while the volume has a bucket
        # scrubs of non-shard data; each returns its damage count
        self.after_pass: Final = after_pass
        self._pass = _load(metadata.state.scrub())
        self._bytes_left = 0
        self._counted: _Pass | None = None
        self._counted_at = float("-inf")
        self._is_manual = False
        self._wake = Wakeup()
        self._stepped = trio.Event()  # set and replaced after each step
        self._last_recorded = (trio.current_time(), self._pass.segments)

    def start(self) -> None:
        """Start a full pass now, as fast as the budget allows, unless such a pass is already running."""
        if not self._is_manual:
            self._is_manual = True
            self._pass = _Pass(self._clock.now_ns())
            self._wake.set()

    async def wait(self, show: Callable[[Progress], None]) -> ScrubStatus:
        """Wait until the pass begun by `start` has finished."""
        while self._is_manual:
            with trio.move_on_after(_SHOW_S):
                await self._stepped.wait()
            status = self.status()
            show(Progress(status.bytes, status.bytes_total, "bytes", f"{status.damaged} damaged shards"))
        return self.status()

    async def run(self) -> None:
        """Run scrub passes until cancelled, resuming from the recorded position."""
        if not self._is_manual:
            self._pass = _load(self._metadata.state.scrub())
        await run_loop("scrub", self._step_when_due)

    async def _step_when_due(self) -> None:
        while not self._is_manual and self._is_over and self._seconds_to_next() > 0:
            await self._pause(self._seconds_to_next())
        if self._is_over:
            self._pass = _Pass(self._clock.now_ns())
        if self._counted is not self._pass or trio.current_time() - self._counted_at > _PAUSE_S:
            await self.count()
        await self.step()

    @property
    def _period_s(self) -> float:
        return self._disk_period_s if self._segments.brick_set.bucket is None else self.bucket_period_s

    @property
    def _is_over(self) -> bool:
        return bool(self._pass.finished) or not self._pass.started

    def _seconds_to_next(self) -> float:
        return _PERIOD_FRACTION * self._period_s - self._age_s()

    def _age_s(self) -> float:
        """Return the age of the pass in seconds; never negative, even if the clock was set back."""
        return max(0.0, (self._clock.now_ns() - self._pass.started) / NS_PER_S)

    async def _pause(self, seconds: float) -> None:
        self._wake.clear()
        await self._wake.wait(min(seconds, _PAUSE_S))

    async def count(self) -> None:
        """Count the bytes left to scrub, yielding between chunks."""
        self._counted, self._counted_at = self._pass, trio.current_time()
        left, cursor = 0, self._pass.cursor
        while chunk := self._after(cursor):
            left += sum(map(_bytes_on_bricks, chunk))
            cursor = chunk[-1].id
            await trio.lowlevel.checkpoint()
        self._bytes_left = left

    def _after(self, cursor: SegmentId, rows: int = _CHUNK) -> list[Segment]:
        start = keys.segment(SegmentId(cursor + 1))
        found = self._metadata.state.store.range(start, keys.table(b"S")[1], rows)
        return [records.SEGMENT.decode(raw) for _, raw in found]

    async def step(self) -> None:
        """Verify the next segments at the required pace, or finish the pass if none remain."""
        current = self._pass
        chunk = self._after(current.cursor, _MANUAL_CONCURRENCY if self._is_manual else 1)
        if chunk:
            await self._pace(chunk)
            async with trio.open_nursery() as nursery:
                for segment in chunk:
                    nursery.start_soon(self._read, current, segment)
            current.cursor = chunk[-1].id
        else:
            current.damaged += sum([await scrub() for scrub in self.after_pass])
        if not chunk and current is self._pass:
            current.finished = self._clock.now_ns()
            self._is_manual = False
        if current is self._pass:
            await self._record_progress()
        self._stepped.set()
        self._stepped = trio.Event()

    async def _read(self, current: _Pass, segment: Segment) -> None:
        online = self._segments.bricks
        faults = self._bucket_faults(segment)
        problems = await self._segments.verify(segment)  # also reports damage to the healer
        now = self._metadata.state.find_segment(segment.id)
        unread = sum(segment.bricks[index] not in online for index, _ in problems)
        if self._bucket_faults(segment) != faults:
            unread = len(problems)  # a failed request is not damage
        if now is not None and now.bricks == segment.bricks:
            current.damaged += len(problems) - unread
            current.unread += unread
            await self._mixed_converter.refit(now)
        current.segments += 1
        current.bytes += _bytes_on_bricks(segment) - unread * segment.protection.shard_length(segment.stored_length)
        self._bytes_left = max(0, self._bytes_left - _bytes_on_bricks(segment))

    def _bucket_faults(self, segment: Segment) -> int:
        bricks = self._segments.brick_set
        return bricks.faults(bricks.bucket) if bricks.bucket is not None and bricks.bucket in segment.bricks else 0

    def _is_bucket_offline(self) -> bool:
        bricks = self._segments.brick_set
        return bricks.bucket is not None and bricks.find(bricks.bucket) is None

    async def _pace(self, chunk: list[Segment]) -> None:
        """Wait until the pace and the budget allow these segments to be read."""
        length = sum(map(_bytes_on_bricks, chunk))
        if not self._is_manual:
            await self._pause(length / max(length / _PAUSE_S, self._bytes_per_s()))
        while not self._is_manual and self._is_bucket_offline():  # what is skipped stays unread until the next pass
            await self._pause(_OUTAGE_S)
        await self._throttle.spend(length, sum(s.protection.width for s in chunk))

    def _bytes_per_s(self) -> float:
        """Return the rate needed to finish the pass on time."""
        return self._bytes_left / max(1.0, _PERIOD_FRACTION * self._period_s - self._age_s())

    async def _record_progress(self) -> None:
        """Record progress in the log. This is infrequent, because a crash only causes some rereading."""
        recorded_at, segments = self._last_recorded
        now = trio.current_time()
        due = (
            now - recorded_at >= _RECORD_INTERVAL_S
            or self._pass.segments - segments >= _RECORD_INTERVAL_SEGMENTS
            or self._pass.finished
        )
        if due:
            self._last_recorded = now, self._pass.segments
            await self._metadata.perform(self._pass.note())

    def status(self) -> ScrubStatus:
        """Return the current scrub status."""
        current = self._pass
        deadline = current.started + round(self._period_s * NS_PER_S)
        return ScrubStatus(
            running=bool(current.started) and not current.finished,
            hurried=self._is_manual,
            started=current.started,
            finished=current.finished,
            segments=current.segments,
            bytes=current.bytes,
            damaged=current.damaged,
            unread=current.unread,
            bytes_left=0 if current.finished else self._bytes_left,
            deadline=deadline,
            margin_s=self._margin_s(),
        )

    def _margin_s(self) -> float:
        """Return the seconds to spare before the deadline at the pass's average rate so far."""
        current, age = self._pass, self._age_s()
        if current.finished:
            return self._period_s - (current.finished - current.started) / NS_PER_S
        needed = (
            self._bytes_left * age / current.bytes
            if current.bytes
            else max(0.0, _PERIOD_FRACTION * self._period_s - age)
        )
        return self._period_s - age - needed


def _bytes_on_bricks(segment: Segment) -> int:
    return segment.protection.width * segment.protection.shard_length(segment.stored_length)


def _load(record: ScrubRecord | None) -> _Pass:
    if record is None:
        return _Pass(0)
    return _Pass(record.started, record.cursor, record.finished, record.segments, record.bytes, record.damaged)
