"""Segment writes at the strongest protection that the bricks currently allow.

A returned segment is durable. A shard whose write fails goes to a spare brick if there is one. A segment with at least
k+1 stored shards is kept, and the healer completes it. Otherwise it is rewritten on the working bricks at the
protection that fits them. A failed attempt leaves nothing behind.

While a bucket is in service, every segment is one object in it, and no disk is used even if the bucket fails.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from functools import lru_cache
from time import perf_counter
from typing import Final

import attrs
import trio

from dwd.codec.buffer_pool import Writable
from dwd.ec.segment_image import SegmentImage, ShardImage, build_shards
from dwd.model.buckets import BUCKET_CALL_S_MAX, ONE_OBJECT, is_bucket
from dwd.model.errors import BrickFault, NoSpace
from dwd.model.ids import NO_BRICK, BrickId, LogIndex, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import SEGMENT_WRITES_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.placement.rendezvous import ShardPlacer
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.bucket_outage import wait_for_writable_bucket
from dwd.storage.bricks.calls import BrickCalls, ShardWrite
from dwd.storage.bricks.conditions import Condition
from dwd.storage.bricks.reprobe import RemoteBrickProber
from dwd.storage.segments.counters import SegmentStatistics
from dwd.system.runtime.cores import scaled
from dwd.system.runtime.pausable_timeout import PausableTimeout, allowing

_BRICK_WRITES: Final = SEGMENT_WRITES_MAX // 2  # the shards that keep one disk busy
_TRIES_MAX: Final = 6  # each attempt uses fewer bricks
_SHARD_WRITE_S_MAX: Final = 15.0  # after this timeout, unfinished shard writes are abandoned
_STRAGGLER_WAIT_S_MIN: Final = 2.0  # minimum wait for the remaining shards once k are stored
_STRAGGLER_WAIT_FACTOR: Final = 10  # or this multiple of the time that the first k took, if longer


@attrs.frozen
class _Placement:
    """The bricks chosen for a segment's shards, and those that must not be used as spares."""

    protection: Protection
    bricks: Sequence[BrickId]
    avoided: frozenset[BrickId]
    within_reserve: bool

    @property
    def in_bucket(self) -> bool:
        """Whether the segment becomes one object in a bucket."""
        return is_bucket(self.bricks[0])


@attrs.define(eq=False)
class _WriteAttempt:
    """One attempt to write a segment."""

    placement: _Placement
    writes: list[ShardWrite] = attrs.Factory(list)
    spares: list[BrickId] = attrs.Factory(list)  # bricks given a shard that failed elsewhere

    @property
    def stored(self) -> dict[ShardIndex, BrickId]:
        """The durable shards and their bricks."""
        return {write.index: write.brick.id for write in self.writes if write.stored}

    @property
    def failed(self) -> set[BrickId]:
        """The bricks whose write failed or timed out."""
        return {write.brick.id for write in self.writes if not write.stored}

    @property
    def full(self) -> bool:
        """Whether any brick was out of space."""
        return any(isinstance(write.failure, NoSpace) for write in self.writes)

    @property
    def good(self) -> bool:
        """Whether the segment can be kept: it is complete, or has over k shards and no brick was full."""
        protection, stored = self.placement.protection, len(self.stored)
        return stored == protection.width or (stored > protection.k and not self.full)

    @property
    def bricks(self) -> tuple[BrickId, ...]:
        """The brick list for the segment record."""
        stored = self.stored
        return tuple(stored.get(ShardIndex(index), NO_BRICK) for index in range(self.placement.protection.width))


class SegmentWriter:
    """The segment writer of a volume."""

    def __init__(self, volume: VolumeId, bricks: Bricks, calls: BrickCalls, counters: SegmentStatistics) -> None:
        self._volume = volume
        self._bricks = bricks
        self._calls = calls
        self._counters = counters
        self._placer_for = lru_cache(maxsize=2)(ShardPlacer)  # building one costs more than a placement
        self._prober = RemoteBrickProber(bricks)
        # Segments written concurrently share flushes and so finish together. Admitting only half of them keeps encoded
        # segments ready so that the disks never idle (ADR 60). Time queued here does not count toward brick timeouts.
        self._disk_limiter = trio.CapacityLimiter(_BRICK_WRITES)

    def fit_concurrency(self, usual: Protection) -> int:
        """Write as many segments at once as keep every brick busy, if the cores allow it, and return that number."""
        for_bricks = _BRICK_WRITES * len(self._bricks.online()) // usual.width
        self._disk_limiter.total_tokens = count = min(max(_BRICK_WRITES, for_bricks), scaled(_BRICK_WRITES, 4))
        return count

    async def write(
        self,
        segment: SegmentId,
        buffer: Writable,
        length: int,
        wanted: Protection,
        margin: int,
        freed: Collection[BrickId],
    ) -> Segment:
        """Store the first `length` bytes of a buffer that has space for padding. See `Segments.write`."""
        avoided: set[BrickId] = set()
        full = False
        for _ in range(_TRIES_MAX):
            await wait_for_writable_bucket(self._bricks)
            await self._prober.seek(avoided)
            placement = self._place(segment, wanted, margin, avoided, freed, full=full)
            image = await self._encode(segment, placement.protection, buffer, length)
            attempt = _WriteAttempt(placement)
            kept = False
            try:
                async with self._disk_limiter:
                    if self._is_still_writable(placement):
                        await self._store(segment, attempt, image)
                kept = attempt.good and (placement.in_bucket or len(attempt.stored) - placement.protection.k >= margin)
            finally:
                if not kept:
                    avoided |= await self._abandon(attempt)
            if kept:
                self._count(attempt, length, wanted)
                mode = placement.protection
                fallback = None if mode == wanted else wanted
                return Segment(LogIndex(0), segment, mode, length, 0, attempt.bricks, image.digest, fallback)
            avoided |= attempt.failed
            full = full or attempt.full
        raise self._no_brick_error(avoided, full=full)

    async def _encode(self, segment: SegmentId, protection: Protection, buffer: Writable, length: int) -> SegmentImage:
        def encode() -> tuple[SegmentImage, float]:
            started_at = perf_counter()
            return build_shards(self._volume, segment, protection, buffer, length), perf_counter() - started_at

        image, elapsed_s = await self._calls.compute(encode)
        self._counters.encoding_s += elapsed_s
        return image

    def _place(
        self,
        segment: SegmentId,
        wanted: Protection,
        margin: int,
        avoided: set[BrickId],
        freed: Collection[BrickId],
        *,
        full: bool,
    ) -> _Placement:
        """Choose bricks with free space. If too few remain for `margin`, use the reserve kept for compaction."""
        if (bucket := self._bricks.in_service.bucket) is not None:
            if bucket in avoided or self._bricks.find(bucket) is None:
                why = self._bricks.condition(bucket).evidence or "a write failed"
                error = NoSpace if full else BrickFault
                raise error(f"the bucket (brick {bucket}) does not accept data: {why}")
            return _Placement(ONE_OBJECT, (bucket,), frozenset(avoided), within_reserve=False)
        required_margin = max(margin, self._bricks.margin_due(wanted, avoided))
        for within_reserve in (False, True):
            candidates = [
                candidate
                for candidate in self._bricks.writable(within_reserve=within_reserve, freed=freed)
                if candidate.brick not in avoided
            ]
            placer = self._placer_for(tuple(candidates))
            if placer.bricks > required_margin:
                protection = placer.fitting(self._bricks.in_service.cap(wanted))
                chosen = placer.place(segment, protection)
                return _Placement(protection, chosen, frozenset(avoided), within_reserve)
            if placer.bricks > (0 if within_reserve else margin):
                shortfall = (
                    f"{placer.bricks} bricks accept shards, but this data needs {required_margin + 1} to be stored "
                    "safely"
                )
                raise NoSpace(f"{shortfall}; add a brick or free some space")
        raise self._no_brick_error(avoided, full=full)

    def _is_still_writable(self, placement: _Placement) -> bool:
        """Return whether all chosen bricks are still writable; an earlier segment may have timed out on one."""
        if (bucket := self._bricks.in_service.bucket) is not None:
            return bucket in placement.bricks
        writable = {candidate.brick for candidate in self._bricks.writable(within_reserve=True)}
        return writable.issuperset(placement.bricks)

    def _no_brick_error(self, avoided: set[BrickId], *, full: bool) -> NoSpace | BrickFault:
        """Return the error to raise: NoSpace if any brick lacks only free space, otherwise BrickFault."""
        conditions = {number: self._bricks.condition(number) for number in self._bricks.records()}
        writable = (number for number, record in self._bricks.records().items() if record.admin_state.takes_new)
        if full or any(conditions[n].condition is Condition.ONLINE and n not in avoided for n in writable):
            return NoSpace("no brick has enough free space for a shard; delete files or add a brick")
        evidence = "; ".join(
            f"brick {n} is {s.condition}" + (f": {s.evidence}" if s.evidence else "")
            for n, s in sorted(conditions.items())
        )
        return BrickFault(f"no brick accepts shards ({evidence}); bring a brick back or add one")

    async def _store(self, segment: SegmentId, attempt: _WriteAttempt, image: SegmentImage) -> None:
        async def store(index: ShardIndex, brick: BrickId, shard: ShardImage, budget: PausableTimeout) -> None:
            target: BrickId | None = brick
            while target is not None:
                if await self._store_shard(segment, index, target, shard, attempt):
                    self._shorten_timeout(attempt, budget)
                    return
                await self._prober.seek({target})
                target = self._take_spare(attempt)

        timeout_s = BUCKET_CALL_S_MAX if is_bucket(attempt.placement.bricks[0]) else _SHARD_WRITE_S_MAX
        # Shielded, so that a disconnecting mount does not leave late writes that block the bricks for others.
        async with allowing(timeout_s, shield=True) as timeout, trio.open_nursery() as nursery:
            for index, (brick, shard) in enumerate(zip(attempt.placement.bricks, image.shards, strict=True)):
                nursery.start_soon(store, ShardIndex(index), brick, shard, timeout)
        await trio.lowlevel.checkpoint_if_cancelled()

    def _take_spare(self, attempt: _WriteAttempt) -> BrickId | None:
        """Pick an untried brick from the failure domain with the fewest tried bricks."""
        placement = attempt.placement
        if placement.in_bucket:
            return None
        tried = {*placement.bricks, *attempt.spares}
        tried_per_domain = Counter(map(self._bricks.domain, tried & self._bricks.records().keys()))
        writable = self._bricks.writable(within_reserve=placement.within_reserve)
        free = [
            candidate
            for candidate in writable
            if candidate.brick not in tried and candidate.brick not in placement.avoided
        ]
        if not free:
            return None
        attempt.spares.append(min(free, key=lambda candidate: tried_per_domain[candidate.domain]).brick)
        return attempt.spares[-1]

    async def _store_shard(
        self, segment: SegmentId, index: ShardIndex, number: BrickId, shard: ShardImage, attempt: _WriteAttempt
    ) -> bool:
        brick = self._bricks.find(number)
        if brick is None:
            return False  # it went offline after it was chosen
        write = ShardWrite(brick, segment, index)
        attempt.writes.append(write)
        await self._calls.write(write, shard)
        return write.stored

    @staticmethod
    def _shorten_timeout(attempt: _WriteAttempt, timeout: PausableTimeout) -> None:
        """Shorten the timeout for the remaining shards once k are stored."""
        if len(attempt.stored) >= attempt.placement.protection.k:
            more = max(_STRAGGLER_WAIT_S_MIN, _STRAGGLER_WAIT_FACTOR * timeout.spent)
            timeout.seconds = min(timeout.seconds, timeout.spent + more)

    async def _abandon(self, attempt: _WriteAttempt) -> set[BrickId]:
        """Remove the shards of a failed or cancelled attempt, and return the bricks where that failed."""
        stored = [write.place for write in attempt.writes if write.stored]
        return await self._calls.abandon(stored)

    def _count(self, attempt: _WriteAttempt, length: int, wanted: Protection) -> None:
        self._counters.segments_written += 1
        self._counters.bytes_written += length
        self._counters.shards_failed += attempt.placement.protection.width - len(attempt.stored)
        self._counters.fallbacks += attempt.placement.protection != wanted and not attempt.placement.in_bucket
