"""The part of a scrub pass that each node does: reading every shard on the bricks in its custody, all at once.

Each brick is paced by its remaining bytes and time, and its position is saved. Damage is reported to the healer.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from dwd.model.bitmaps import RUN_IDS
from dwd.model.buckets import is_bucket
from dwd.model.errors import DwError
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.cluster.holdings import Holdings, chunks_on, is_indexed
from dwd.statemachine.schema.commands import Command, RecordScrub
from dwd.statemachine.schema.outcomes import Outcome
from dwd.storage.maintenance.brick_throttle import BrickThrottle
from dwd.storage.maintenance.custody import Custody, Positions
from dwd.storage.maintenance.indexing import count_holdings
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.waiting import Wakeup

PERIOD_FRACTION: Final = 0.9  # of the period, after which a pass should be done and the next one starts
PAUSE_S_MAX: Final = 3600.0  # between two shards, and between two counts that need a scan
SAVE_S: Final = 600.0  # a crash only causes some rereading
_PAUSE_S_MIN: Final = 10.0  # shorter pauses are added up
_REVIEW_S: Final = 30.0
_HURRIED_S: Final = 1.0  # replaces both intervals in a pass that an operator has started
_SAVES_PER_S: Final = 20  # in the cluster
_BUCKET_CONCURRENCY: Final = 4


class BrickProgress(msgspec.Struct):
    """The progress of a pass on one brick."""

    started: int  # identifies the pass
    cursor: SegmentId = SegmentId(0)  # the last segment that was examined
    shards: int = 0
    bytes: int = 0
    damaged: int = 0
    unread: int = 0
    busy_s: float = 0.0  # without the pauses that spread the pass over its period
    is_done: bool = False


class BrickScrubs:
    """The tasks that scrub this node's bricks."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        custody: Custody,
        throttle: BrickThrottle,
        clock: WallClock,
        period_s: Callable[[], float],
    ) -> None:
        self._metadata = metadata
        self._state = metadata.state
        self._segments = segments
        self._custody = custody
        self._throttle = throttle
        self._clock = clock
        self._period_s = period_s
        self._positions = Positions(metadata, "scrub positions", BrickProgress)  # that of NO_BRICK marks a hurried pass
        self._running: dict[BrickId, tuple[BrickProgress, trio.CancelScope]] = {}
        self._counted: tuple[float, int, Holdings] | None = None
        self._parts = 1.0  # this node gets the share of the operator's limits that its bricks have
        self.adopted: set[BrickId] = set()  # on the leader: bricks whose own node makes no progress
        self.wakeup: Final = Wakeup()
        self.finished_one: Final = Wakeup()

    def applied(self, command: Command, _: Outcome) -> None:
        """Notice the start of a pass."""
        if type(command.operation) is RecordScrub:
            self.wakeup.set()

    async def mark_hurried(self, started: int) -> None:
        """Announce that the pass which is about to be recorded has no pauses."""
        await self._positions.save(NO_BRICK, BrickProgress(started))

    def is_hurried(self, started: int) -> bool:
        """Return whether an operator has started a pass."""
        return self._positions.get(NO_BRICK) == BrickProgress(started)

    def age_s(self, started: int) -> float:
        """Return the age of a pass in seconds; never negative, even if the clock was set back."""
        return max(0.0, (self._clock.now_ns() - started) / NS_PER_S)

    def progress(self, started: int) -> dict[BrickId, BrickProgress]:
        """Return the known progress of a pass on the bricks of all nodes."""
        known = self._positions.all() | {brick: progress for brick, (progress, _) in self._running.items()}
        return {brick: replace(found) for brick, found in known.items() if found.started == started and brick}

    async def holdings(self, started: int) -> Holdings:
        """Return what the bricks hold during a pass."""
        now, counted = trio.current_time(), self._counted
        if counted is None or is_indexed(self._state) or counted[1] != started or now - counted[0] > PAUSE_S_MAX:
            self._counted = counted = now, started, await count_holdings(self._state)
        return counted[2]

    async def run(self) -> None:
        """Take part in every pass, until cancelled. Runs on every node."""
        try:
            async with trio.open_nursery() as nursery:
                await run_loop("scrub-bricks", partial(self._review, nursery))
        finally:
            self._running.clear()

    def _has(self, brick: BrickId) -> bool:
        return brick in self._segments.bricks and (brick in self.adopted or self._custody.has(brick))

    async def _review(self, nursery: trio.Nursery) -> None:
        record = self._state.scrub()
        started = 0 if record is None or record.finished else record.started
        for brick, (progress, scope) in list(self._running.items()):
            if progress.started != started or not self._has(brick):
                scope.cancel()
                del self._running[brick]
        own, cursor = list(filter(self._has, self._segments.bricks)), SegmentId(0) if record is None else record.cursor
        self._parts = len(self._segments.bricks) / max(1, len(own))
        for brick in [brick for brick in own if started and brick not in self._running]:
            saved = self._positions.get(brick)
            progress = replace(saved) if saved and saved.started == started else BrickProgress(started, cursor)
            if not progress.is_done and (size := (await self.holdings(started)).on(brick).shard_bytes):
                self._running[brick] = progress, (scope := trio.CancelScope())
                nursery.start_soon(self._scrub_in, scope, brick, progress, size)
        await self.wakeup.wait_for_tick(_HURRIED_S if started and self.is_hurried(started) else _REVIEW_S)

    async def _scrub_in(self, scope: trio.CancelScope, brick: BrickId, progress: BrickProgress, size: int) -> None:
        with scope, Attempt("scrub", DwError, subject=f"brick {brick}"):
            await self._scrub(brick, progress, size)
            await self._positions.save(brick, replace(progress))
        if not scope.cancel_called:
            del self._running[brick]
        self.finished_one.set()

    async def _scrub(self, brick: BrickId, progress: BrickProgress, size: int) -> None:
        """Verify a brick's shards until all are done or it is offline."""
        is_hurried, end = self.is_hurried(progress.started), self._state.segments_end()
        save_s = max(_HURRIED_S if is_hurried else SAVE_S, len(self._segments.bricks) / _SAVES_PER_S)
        width = _BUCKET_CONCURRENCY if is_hurried and is_bucket(brick) else 1
        saved_at, owed_s = trio.current_time(), 0.0
        for chunk in chunks_on(self._state, {brick}, progress.cursor // RUN_IDS):
            await trio.lowlevel.checkpoint()
            ahead = [segment for segment in chunk if progress.cursor < segment.id < end]
            for batch in (ahead[start : start + width] for start in range(0, len(ahead), width)):
                owed_s += 0.0 if is_hurried else self._pause_s(progress, size, _length(batch[0]))
                if owed_s >= _PAUSE_S_MIN:
                    await trio.sleep(owed_s)
                    owed_s = 0.0
                began, before = trio.current_time(), replace(progress)
                await for_each(batch, len(batch), partial(self._verify, brick, progress))
                if brick not in self._segments.bricks:
                    progress.shards, progress.bytes, progress.unread = before.shards, before.bytes, before.unread
                    return
                now = trio.current_time()
                progress.cursor, progress.busy_s, owed_s = (
                    batch[-1].id,
                    progress.busy_s + now - began,
                    owed_s - (now - began),
                )
                if now - saved_at >= save_s:
                    await self._positions.save(brick, replace(progress))
                    saved_at, size = now, max(size, (await self.holdings(progress.started)).on(brick).shard_bytes)
        progress.is_done = True

    def _pause_s(self, progress: BrickProgress, size: int, length: int) -> float:
        """Return the time that one shard may take for the pass to end on time."""
        allowed_s = PERIOD_FRACTION * self._period_s()
        left_s = max(0.0, allowed_s - self.age_s(progress.started))
        return min(PAUSE_S_MAX, length * min(allowed_s / size, left_s / max(1, length, size - progress.bytes)))

    async def _verify(self, brick: BrickId, progress: BrickProgress, listed: Segment) -> None:
        segments, length = self._segments, _length(listed)
        await self._throttle.spend([brick], length, parts=self._parts)
        segment = self._state.find_segment(listed.id)
        if segment is None or brick not in segment.bricks or brick not in segments.bricks:
            return
        faults = segments.brick_set.faults(brick)
        problem = await segments.verify_shard(segment, ShardIndex(segment.bricks.index(brick)))  # also reports it
        self._throttle.note_transferred([brick], length)
        if problem and not self._custody.role.leads():
            await self._metadata.refresh()  # the leader may have just moved or deleted the shard
        progress.shards += 1
        if problem and (
            brick not in segments.bricks or (is_bucket(brick) and segments.brick_set.faults(brick) != faults)
        ):
            progress.unread += 1  # a failed request is not damage
            return
        progress.bytes += length
        if problem and (current := self._state.find_segment(segment.id)) is not None:
            progress.damaged += current.bricks == segment.bricks


def _length(segment: Segment) -> int:
    return segment.protection.shard_length(segment.stored_length)
