"""Migration of segments from the disks to a bucket brick that is in service, and back from one that is draining.

A segment is re-encoded under its own id, so files, snapshots and clones keep referring to it. Its record changes only
after the new shards are durable, and the old shards are removed only after that change is durable. No progress is
stored, because the records show what remains.

On disks, one id must always have the same layout, or a cached or leftover shard could be read as part of another. A
segment is therefore re-encoded only from and to its intended mode. Data that has or would get a fallback mode is copied
to a new segment, as the healer does.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.buckets import ONE_OBJECT, is_bucket
from dwd.model.errors import BrickFault, NamespaceRefusal, NoSpace, SegmentLost
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.placement.rendezvous import ShardPlacer
from dwd.placement.usage import shard_bytes
from dwd.statemachine.cluster.holdings import chunks_on, file_bytes
from dwd.statemachine.schema.brick_index import ANY_BRICK
from dwd.statemachine.schema.commands import ReencodeSegment
from dwd.storage.consensus.leader_term import still_holds
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.core.conversion_plan import plan_upgrade
from dwd.storage.maintenance.indexing import count_holdings
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.system.runtime.waiting import Backoff

_CONCURRENCY: Final = 4  # segments in memory at a time
_RECHECK_S: Final = 1.0  # first pause between passes, which catch writes that were in flight; it then doubles
_RETRY_S: Final = 10.0  # longest pause while segments remain
_GRACE_S: Final = 5.0  # old shards outlive their record, which another node may still be reading from
_RETIRING_MAX: Final = 1024  # segments whose old shards await removal
_PERIOD_S: Final = 600.0
_PAUSE_FACTOR: Final = 10  # a pause is at least this multiple of the time that a scan takes


@attrs.frozen
class Direction:
    """A bucket, and whether data belongs in it or on the disks."""

    bucket: BrickId
    to_bucket: bool

    def moves(self, segment: Segment) -> bool:
        """Return whether a segment is on the wrong side."""
        return segment.in_bucket != self.to_bucket


@attrs.define
class Backlog:
    """What a pass has yet to move."""

    direction: Direction
    segments: int = 0
    bytes: int = 0
    by_brick: Counter[BrickId] = attrs.Factory(Counter)  # shard bytes

    def count(self, segment: Segment, sign: int) -> None:
        """Add a segment to the totals, or subtract it."""
        self.segments = max(0, self.segments + sign)
        self.bytes = max(0, self.bytes + sign * segment.stored_length)
        for brick in set(segment.bricks) - {NO_BRICK}:
            self.by_brick[brick] += sign * shard_bytes(segment)


class BucketMigrator:
    """The leader's task that moves segments between the disks and the bucket."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        claims: SegmentLocks,
        compactor: Compactor,
        throttle: BackgroundThrottle,
        *,
        on_moved: Callable[[], None],
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._bricks = segments.brick_set
        self._claims = claims
        self._compactor = compactor
        self._throttle = throttle
        self._backlog: Backlog | None = None
        self._retiring = trio.Semaphore(_RETIRING_MAX)
        self._failure = ""  # the last one in this pass
        self.on_moved: Final = on_moved  # called after a pass that has moved data
        self.bytes_moved = 0  # since startup
        self.problem = ""  # why segments remain; cleared by a pass without failures

    @property
    def backlog(self) -> Backlog | None:
        """The remaining work; None if there is none or this node is not the leader."""
        found = self._backlog
        return found if found is not None and found.segments and found.direction == self._direction() else None

    def _direction(self) -> Direction | None:
        for number, record in self._bricks.records().items():
            if is_bucket(number) and record.admin_state is not BrickAdminState.REMOVED:
                return Direction(number, to_bucket=record.admin_state.takes_new)
        return None

    async def run(self) -> None:
        """Migrate until cancelled."""
        try:
            await run_loop("bucket-migration", partial(self._round, Backoff(_RECHECK_S, _PERIOD_S)))
        finally:
            self._backlog, self.problem = None, ""

    async def _round(self, backoff: Backoff) -> None:
        changed, began = self._bricks.changed, trio.current_time()
        self._backlog = backlog = await self._count()
        scan_s, moved = trio.current_time() - began, self.bytes_moved
        self._failure = ""
        if backlog is not None and backlog.segments:
            self._retiring = trio.Semaphore(_RETIRING_MAX)
            async with trio.open_nursery() as removals:  # they end before a pass in the other direction
                await self._pass(backlog, removals)
        self.problem = self._failure
        backoff.limit_s = _PERIOD_S if self.backlog is None else _RETRY_S
        if self.bytes_moved > moved:
            self.on_moved()
            backoff.reset()
        with trio.move_on_after(max(backoff.next_s(), _PAUSE_FACTOR * scan_s)):
            await changed.wait()
            backoff.reset()
        await trio.sleep(scan_s)

    def _chunks(self, backlog: Backlog) -> Iterator[list[Segment]]:
        for chunk in chunks_on(self._metadata.state, set(backlog.by_brick)):
            if backlog.direction != self._direction():
                return
            yield list(filter(backlog.direction.moves, chunk))

    async def _count(self) -> Backlog | None:
        direction = self._direction()
        if direction is None:
            return None
        backlog = Backlog(direction)
        for (layout, brick), record in (await count_holdings(self._metadata.state)).by_set.items():
            if layout.in_bucket != direction.to_bucket and brick == ANY_BRICK:
                backlog.segments += record.segments
                backlog.bytes += record.stored_bytes
            elif layout.in_bucket != direction.to_bucket and brick > NO_BRICK:
                backlog.by_brick[brick] += file_bytes(record)
        return backlog

    async def _pass(self, backlog: Backlog, removals: trio.Nursery) -> None:
        direction, slicer = backlog.direction, TimeSlicer()

        async def move(segment: Segment) -> None:
            if direction != self._direction():
                return
            if self._bricks.find(direction.bucket) is None:
                reason = self._bricks.condition(direction.bucket).evidence
                self._failure = f"brick {direction.bucket} is offline: {reason}"
                return
            try:
                is_moved = await self._move(segment.id, direction, removals)
            except (SegmentLost, NoSpace, BrickFault) as failure:
                self.problem = self._failure = str(failure)
                return
            if is_moved:
                backlog.count(segment, -1)
                self.bytes_moved += segment.stored_length

        for chunk in self._chunks(backlog):
            await for_each(chunk, _CONCURRENCY, move)
            await slicer.pause()

    async def _move(self, number: SegmentId, direction: Direction, removals: trio.Nursery) -> bool:
        """Move a segment. Return False if it is locked or has changed. Raises SegmentLost, NoSpace, BrickFault."""
        segment = self._metadata.state.find_segment(number)
        if segment is None or not direction.moves(segment):
            return False
        mode = segment.meant
        await self._throttle.spend(round(segment.stored_length * (1 + mode.overhead)), 1 + mode.width)
        if direction != self._direction():
            return False
        if segment.is_fallback or not (direction.to_bucket or self._bricks.in_service.holds(mode)):
            return await self._copy(number)
        if direction.to_bucket:
            wanted = None if mode == ONE_OBJECT else mode
            new = replace(segment, protection=ONE_OBJECT, bricks=(direction.bucket,), wanted=wanted)
        else:
            chosen = ShardPlacer(self._bricks.writable()).place(number, mode)
            new = replace(segment, protection=mode, bricks=tuple(chosen), wanted=None)
        with self._claims.claim(number) as is_claimed:
            if not (is_claimed and await self._reencode(segment, new)):
                return False
            if sum(node.is_present for node in self._metadata.state.nodes()) <= 1:
                await self._remove(segment)
                return True
        await self._retiring.acquire()
        removals.start_soon(self._remove_later, segment)
        return True

    async def _remove_later(self, old: Segment) -> None:
        with self._claims.claim(old.id):  # only to keep the sweep away; no other task writes to the old location
            await trio.sleep(_GRACE_S)
            await self._remove(old)
        self._retiring.release()

    async def _reencode(self, old: Segment, new: Segment) -> bool:
        current = self._metadata.state.find_segment(old.id)
        if current is None or current.bricks != old.bricks:
            return False
        await self._segments.reencode(old, new)
        self._throttle.excuse(old.stored_length)
        try:
            await self._metadata.perform(ReencodeSegment(old.id, old.bricks, new.protection, new.bricks))
        except NamespaceRefusal:
            current = self._metadata.state.find_segment(old.id)
            if current is None or current.bricks == old.bricks:
                await self._remove(new)
            return False
        await self._metadata.barrier()
        return True

    async def _remove(self, segment: Segment) -> None:
        for index, brick in enumerate(segment.bricks):
            if still_holds():
                with suppress(BrickFault):  # the sweep removes it later
                    await self._segments.remove_shard(segment.id, ShardIndex(index), brick)

    async def _copy(self, number: SegmentId) -> bool:
        """Copy a segment's live data to new segments, in several steps if it has many extents."""
        state = self._metadata.state
        while (segment := state.find_segment(number)) is not None:
            plan = plan_upgrade(state, segment)
            if not plan.moves or not await self._compactor.perform(plan):
                if state.find_segment(number) == segment:
                    raise SegmentLost(f"segment {number:016x} cannot be read; see `dwd fsck`")
                return False
            self._throttle.excuse(2 * plan.bytes)
        return True
