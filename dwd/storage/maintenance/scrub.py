"""Scrub: reading every shard within a set period, so that damage is found while it can be repaired.

The leader starts a pass, and every node reads its own bricks (`dwd.storage.maintenance.brick_scrub`). The leader adds
up their progress, and follows the slowest through the segment records to convert data that has the wrong protection.
A pass ends by verifying the metadata mirrors and superblocks on the bricks. Checking the metadata is left to fsck.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import attrs
import trio

from dwd.model.buckets import is_bucket
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import BrickId, SegmentId
from dwd.model.units import DAY_S, NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.cluster.holdings import Holdings
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import RecordScrub
from dwd.statemachine.schema.records import ScrubRecord
from dwd.storage.maintenance.brick_scrub import PAUSE_S_MAX, PERIOD_FRACTION, SAVE_S, BrickProgress, BrickScrubs
from dwd.storage.maintenance.brick_throttle import BrickThrottle
from dwd.storage.maintenance.convert_mixed import MixedSegmentConverter
from dwd.storage.maintenance.custody import Custody
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.wire.admin.protocol import Progress

_BEGINNING: Final = SegmentId(0)
_POLL_S: Final = 60.0
_HURRIED_POLL_S: Final = 0.25
_HURRIED_RECORD_S: Final = 60.0
_STALLED_S: Final = 90.0  # then the leader scrubs a brick itself; longer than the timeout of a read
_MEASURED_S: Final = 60.0  # a brick's rate says nothing before it has been read for this long
_SHOW_S: Final = 0.5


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
    unread: int  # shards skipped on offline bricks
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
    """The leader's task that conducts the passes."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        metadata: Metadata,
        segments: Segments,
        mixed_converter: MixedSegmentConverter,
        throttle: BrickThrottle,
        clock: WallClock,
        *,
        custody: Custody,
        period_s: float = 14 * DAY_S,
        bucket_period_s: float = 14 * DAY_S,
        after_pass: Sequence[Callable[[], Awaitable[int]]],
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._mixed_converter = mixed_converter
        self._clock = clock
        self._disk_period_s = period_s
        self.bucket_period_s: Final = bucket_period_s  # applies while the volume has a bucket
        # scrubs of non-shard data; each returns its damage count
        self.after_pass: Final = after_pass
        self._pass = _load(metadata.state.scrub())
        self._bytes_left = 0
        self._needed_s = 0.0  # by the slowest brick, if it made no pauses
        self._is_manual = False
        self.bricks: Final = BrickScrubs(metadata, segments, custody, throttle, clock, lambda: self._period_s)
        self._wake = self.bricks.finished_one
        self._stepped = trio.Event()  # set and replaced after each step
        self._recorded_at = trio.current_time()
        self._moved_at: dict[BrickId, tuple[BrickProgress | None, float]] = {}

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
            self._is_manual = not self._is_over and self.bricks.is_hurried(self._pass.started)
        self.bricks.wakeup.set()
        try:
            await run_loop("scrub", self._step_when_due, retry_on=(Unreachable, Overloaded))
        finally:
            self.bricks.adopted.clear()
            self._moved_at.clear()

    async def _step_when_due(self) -> None:
        while self._is_over and self._seconds_to_next() > 0:
            await self._wake.wait(min(PAUSE_S_MAX, self._seconds_to_next()))
        if self._is_over:
            self._pass = _Pass(self._clock.now_ns())
        await self._step(self._pass)
        self._stepped.set()
        self._stepped = trio.Event()
        await self._wake.wait(_HURRIED_POLL_S if self._is_manual else _POLL_S)

    @property
    def _period_s(self) -> float:
        return self._disk_period_s if self._segments.brick_set.bucket is None else self.bucket_period_s

    @property
    def _is_over(self) -> bool:
        return bool(self._pass.finished) or not self._pass.started

    def _seconds_to_next(self) -> float:
        return PERIOD_FRACTION * self._period_s - self.bricks.age_s(self._pass.started)

    async def _step(self, current: _Pass) -> None:
        """Follow the progress of the bricks, and finish the pass if none that is awaited remains."""
        holdings, record = await self.bricks.holdings(current.started), self._metadata.state.scrub()
        if holdings.total.segments and (record is None or record.started != current.started):
            self.bricks.adopted.clear()
            self._moved_at.clear()
            if self._is_manual:
                await self.bricks.mark_hurried(current.started)
            await self._record(current)
        progress = self.bricks.progress(current.started)
        found = {brick: progress.get(brick) or BrickProgress(0, current.cursor) for brick in holdings.by_brick}
        unfinished = {brick: position for brick, position in found.items() if not position.is_done}
        self._add_up(current, progress, unfinished, holdings)
        known = self._segments.brick_set.records()
        if any(self._is_awaited(brick) for brick in unfinished if brick in known):
            self._adopt_stalled({brick: progress.get(brick) for brick in unfinished})
            await self._refit(current, min(unfinished[brick].cursor for brick in unfinished if brick in known))
            if trio.current_time() - self._recorded_at >= (_HURRIED_RECORD_S if self._is_manual else SAVE_S):
                await self._record(current)
            return
        current.unread += sum(max(1, holdings.on(b).segments - position.shards) for b, position in unfinished.items())
        await self._refit(current, self._metadata.state.segments_end())
        current.damaged += sum([await scrub() for scrub in self.after_pass])
        if current is self._pass:
            current.finished, self._is_manual = self._clock.now_ns(), False
            await self._record(current)

    def _add_up(
        self,
        current: _Pass,
        progress: dict[BrickId, BrickProgress],
        unfinished: dict[BrickId, BrickProgress],
        holdings: Holdings,
    ) -> None:
        current.bytes = max(current.bytes, sum(position.bytes for position in progress.values()))
        current.damaged = max(current.damaged, sum(position.damaged for position in progress.values()))
        current.unread = sum(position.unread for position in progress.values())
        left = [(max(0, holdings.on(b).shard_bytes - position.bytes), position) for b, position in unfinished.items()]
        self._bytes_left = sum(size for size, _ in left)
        self._needed_s = max(
            (size * found.busy_s / found.bytes for size, found in left if found.bytes and found.busy_s >= _MEASURED_S),
            default=0.0,
        )

    def _is_awaited(self, brick: BrickId) -> bool:
        """Return whether the pass waits for a brick. It waits for an offline one only while there is time."""
        if brick in self._segments.bricks or not self._segments.brick_set.condition(brick).is_seen:
            return True
        return not self._is_manual and (is_bucket(brick) or self._seconds_to_next() > 0)

    def _adopt_stalled(self, progress: dict[BrickId, BrickProgress | None]) -> None:
        """Take over the bricks that are online although their replica does not work, as with a full data disk."""
        now = trio.current_time()
        for brick, position in progress.items():
            known, moved_at = self._moved_at.setdefault(brick, (position, now))
            if known != position or brick not in self._segments.bricks:
                self._moved_at[brick] = position, now
            elif now - moved_at > (_STALLED_S if self._is_manual else 2 * PAUSE_S_MAX):
                self.bricks.adopted.add(brick)

    async def _refit(self, current: _Pass, last: SegmentId) -> None:
        """Visit the segments up to `last`."""
        state, slicer = self._metadata.state, TimeSlicer()
        for key, _ in state.store.range(keys.segment(SegmentId(current.cursor + 1)), keys.segment(SegmentId(last + 1))):
            if current is not self._pass:
                return
            if (segment := state.find_segment(SegmentId(keys.number_of(key)))) is not None:
                await self._mixed_converter.refit(segment)
                current.cursor, current.segments = segment.id, current.segments + 1
            await slicer.pause_if_due()

    async def _record(self, current: _Pass) -> None:
        self._recorded_at = trio.current_time()
        if current is self._pass and current.note() != _load(self._metadata.state.scrub()).note():
            await self._metadata.perform(current.note())
        self.bricks.wakeup.set()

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
        """Return the seconds to spare before the deadline, given the rate of the slowest brick."""
        current = self._pass
        if current.finished:
            return self._period_s - (current.finished - current.started) / NS_PER_S
        paced_s = 0.0 if self._is_manual else self._seconds_to_next()
        return self._period_s - self.bricks.age_s(current.started) - max(paced_s, self._needed_s)


def _load(record: ScrubRecord | None) -> _Pass:
    if record is None:
        return _Pass(0)
    return _Pass(record.started, record.cursor, record.finished, record.segments, record.bytes, record.damaged)
