"""Reads of segments that are one object in a bucket.

A request costs time and money, so concurrent reads share requests, requests grow while a segment is read in order, and
fetched ranges are kept in memory and on the local disk. No request is hedged.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol, TypeAlias

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.ec.layout import ShardRange
from dwd.model.buckets import CACHE_BLOCK_BYTES, is_bucket
from dwd.model.errors import BrickFault, CorruptShard
from dwd.model.ids import SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.units import KIB, MIB, round_up
from dwd.ports import Brick
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.bucket_outage import wait_for_bucket
from dwd.storage.segments.partial_reconstruction import Problems

SMALL_BYTES_MAX: Final = 1 * MIB  # a request costs more than the transfer of such a segment
_CACHE_WRITES_MAX: Final = 16  # new segments that wait for the disk cache; further ones are not cached
_HELD_BYTES_MAX: Final = 64 * MIB  # in memory or being fetched; beyond this, only what a read needs is fetched
_SEGMENTS_MAX: Final = 512  # with ranges in memory or a remembered access pattern
_GROWTH: Final = 8  # factor by which each request of a sequential reader exceeds the previous one
_GAP_BYTES_MAX: Final = 256 * KIB  # between requests that count as sequential
_SCATTERED_MAX: Final = 8  # requests for one segment, after which they extend to its end
_IDLE_S: Final = 2.0  # a range that was not used for this long may be evicted
_RELEASE_S: Final = 30.0  # and is evicted after this long, even if memory is available
_CACHE_THREADS: Final = 8

TryShard: TypeAlias = Callable[[Segment, ShardRange, Brick, Problems], Awaitable[Buffer | None]]


class SegmentCache(Protocol):
    """Local storage for ranges of segments. Ranges consist of whole cache blocks, and the methods block."""

    def get(self, segment: Segment, start: int, end: int) -> bytes | None:
        """Return a verified range, or None."""

    def put(self, segment: Segment, start: int, data: Buffer) -> None:
        """Store a range, if there is space."""


@attrs.define(eq=False)
class _Range:
    """A range of a segment that is in memory or being fetched."""

    start: int
    end: int
    used_at: float = attrs.field(factory=trio.current_time)
    data: Buffer | None = None
    problems: Problems = attrs.Factory(list)
    ended: trio.Event = attrs.Factory(trio.Event)
    is_busy: bool = True  # being fetched or written to the cache
    is_consumed: bool = False  # a read has reached its end
    is_awaited: bool = False  # fetched for a read, and not in advance


@attrs.define(eq=False)
class _Access:
    """The ranges and the access pattern of one segment."""

    ranges: list[_Range] = attrs.Factory(list)
    requests: int = 0
    last: range = range(0)  # of the previous request

    def at(self, position: int) -> _Range | None:
        return next((byte_range for byte_range in self.ranges if byte_range.start <= position < byte_range.end), None)

    def gap_end(self, start: int, end: int) -> int:
        """Shorten a range so that it does not overlap the following ones."""
        return min([end, *(byte_range.start for byte_range in self.ranges if byte_range.start > start)])


def is_one_object(segment: Segment) -> bool:
    """Return whether a segment is stored as a single object in a bucket."""
    return len(segment.bricks) == 1 and is_bucket(segment.bricks[0])


class BucketReader:
    """The reader of a volume's single-object segments."""

    def __init__(self, bricks: Bricks, try_shard: TryShard, *, cache: SegmentCache | None) -> None:
        self._bricks = bricks
        self._try_shard = try_shard
        self._segments: OrderedDict[SegmentId, _Access] = OrderedDict()  # least recently used first
        self._held_bytes = 0
        self._cache_writes = 0
        self._threads = trio.CapacityLimiter(_CACHE_THREADS)
        self._nursery: trio.Nursery | None = None
        self.cache: Final = cache
        self.memory_hits = 0
        self.disk_hits = 0
        self.misses = 0

    async def run(self) -> None:
        """Run the shared requests until cancelled. Without this task, every read makes its own request."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def read_nowait(self, segment: Segment, at: int, length: int) -> Buffer | None:
        """Return a range if it is in memory."""
        access = self._segments.get(segment.id)
        found = None if access is None else access.at(at)
        if found is None or found.data is None or at + length > found.end:
            return None
        self.memory_hits += 1
        return _take(found, found.data, at, at + length)

    async def read(self, segment: Segment, at: int, length: int, problems: Problems) -> list[Buffer] | None:
        """Return a verified range in pieces. On failure, add to `problems` and return None."""
        if at + length > segment.stored_length:
            problems.append(CorruptShard(f"bytes {at} to {at + length} are outside the segment"))
            return None
        pieces: list[Buffer] = []
        end = at + length
        while at < end:
            piece = await self._read_some(segment, at, end, problems)
            if piece is None:
                return None
            pieces.append(piece)
            at += len(piece)
        return pieces

    def prefetch(self, segment: Segment, at: int, length: int) -> bool:
        """Start fetching a range that is about to be read. Return False if there is no memory for it."""
        access, (start, end) = self._access(segment), _blocks(segment, at, at + length)
        while start < end:
            found = access.at(start)
            if found is None:
                stop = access.gap_end(start, end)
                if self._nursery is None or not self._evict_to_fit(stop - start):
                    return False
                found = self._start(self._nursery, segment, access, _Range(start, stop))
            start = found.end
        return True

    def keep_written(self, segment: Segment, data: Buffer) -> None:
        """Copy a small new segment to the disk cache. Fetching it again would cost a request for little data."""
        is_wanted = (
            is_one_object(segment)
            and segment.stored_length <= SMALL_BYTES_MAX
            and self._cache_writes < _CACHE_WRITES_MAX
        )
        if is_wanted and self.cache is not None and self._nursery is not None:
            self._cache_writes += 1
            self._nursery.start_soon(self._write_to_cache, partial(self.cache.put, segment, 0, bytes(data)))

    async def _write_to_cache(self, put: Callable[[], None]) -> None:
        try:
            await trio.to_thread.run_sync(put, limiter=self._threads, abandon_on_cancel=True)
        finally:
            self._cache_writes -= 1

    def release(self) -> None:
        """Free the memory of the ranges that are no longer in use."""
        self._evict(lambda byte_range: trio.current_time() - byte_range.used_at > _RELEASE_S, 0)

    async def _read_some(self, segment: Segment, at: int, end: int, problems: Problems) -> Buffer | None:
        """Return a range, or a nonempty start of it."""
        start, stop = _blocks(segment, at, end)
        if self._access(segment).at(at) is None and (cached := await self._cached(segment, start, stop)) is not None:
            return memoryview(cached)[at - start : end - start]
        if self._nursery is None:
            return await self._fetch(segment, at, end, problems)
        access = self._access(segment)
        found = access.at(at)
        if found is not None:
            self.memory_hits += 1
        else:
            self.misses += 1
            wide = access.gap_end(start, _widened(segment, access, start, stop))
            stop = wide if self._evict_to_fit(wide - start) else min(stop, wide)
            found = self._start(self._nursery, segment, access, _Range(start, stop, is_awaited=True))
        await found.ended.wait()
        if found.data is not None:
            return _take(found, found.data, at, end)
        if any(isinstance(problem, CorruptShard) for problem in found.problems):
            return await self._fetch(segment, at, end, problems)  # the damage may be in other blocks
        problems += found.problems
        return None

    def _access(self, segment: Segment) -> _Access:
        access = self._segments.get(segment.id)
        if access is not None:
            self._segments.move_to_end(segment.id)
            return access
        while len(self._segments) >= _SEGMENTS_MAX:
            idle = (id_ for id_, access in self._segments.items() if not any(part.is_busy for part in access.ranges))
            if (oldest := next(idle, None)) is None:
                break
            self._held_bytes -= sum(
                byte_range.end - byte_range.start for byte_range in self._segments.pop(oldest).ranges
            )
        access = self._segments[segment.id] = _Access()
        return access

    def _evict_to_fit(self, wanted: int) -> bool:
        """Evict ranges until `wanted` bytes fit, but none that a stream has yet to read."""
        now = trio.current_time()
        self._evict(lambda byte_range: byte_range.is_consumed, _HELD_BYTES_MAX - wanted)
        self._evict(
            lambda byte_range: byte_range.is_awaited or now - byte_range.used_at > _IDLE_S, _HELD_BYTES_MAX - wanted
        )
        return self._held_bytes + wanted <= _HELD_BYTES_MAX

    def _evict(self, is_unneeded: Callable[[_Range], bool], target: int) -> None:
        for access in self._segments.values():
            if self._held_bytes <= target:
                return
            for byte_range in [
                byte_range for byte_range in access.ranges if not byte_range.is_busy and is_unneeded(byte_range)
            ]:
                self._drop(access, byte_range)

    def _drop(self, access: _Access, byte_range: _Range) -> None:
        access.ranges.remove(byte_range)
        self._held_bytes -= byte_range.end - byte_range.start

    def _start(self, nursery: trio.Nursery, segment: Segment, access: _Access, wanted: _Range) -> _Range:
        access.ranges.append(wanted)
        access.requests += 1
        access.last = range(wanted.start, wanted.end)
        self._held_bytes += wanted.end - wanted.start
        nursery.start_soon(self._load, segment, access, wanted)  # it outlives the read that starts it
        return wanted

    async def _load(self, segment: Segment, access: _Access, wanted: _Range) -> None:
        try:
            if not wanted.is_awaited:
                wanted.data = await self._cached(segment, wanted.start, wanted.end)
            if wanted.data is None:
                self.misses += not wanted.is_awaited
                wanted.data = await self._fetch(segment, wanted.start, wanted.end, wanted.problems)
                wanted.used_at = trio.current_time()
                wanted.ended.set()
                if wanted.data is not None and self.cache is not None:
                    put = partial(self.cache.put, segment, wanted.start, wanted.data)
                    await trio.to_thread.run_sync(put, limiter=self._threads, abandon_on_cancel=True)
        finally:
            wanted.is_busy = False
            wanted.ended.set()
            if wanted.data is None or self._held_bytes > _HELD_BYTES_MAX:
                self._drop(access, wanted)

    async def _cached(self, segment: Segment, start: int, end: int) -> bytes | None:
        if self.cache is None:
            return None
        data = await trio.to_thread.run_sync(
            self.cache.get, segment, start, end, limiter=self._threads, abandon_on_cancel=True
        )
        self.disk_hits += data is not None
        return data

    async def _fetch(self, segment: Segment, start: int, end: int, problems: Problems) -> Buffer | None:
        number = segment.bricks[0]
        brick = await wait_for_bucket(self._bricks, number)
        if brick is None:
            problems.append(BrickFault(f"the bucket is unavailable: {self._bricks.condition(number).evidence}"))
            return None
        return await self._try_shard(segment, ShardRange(ShardIndex(0), start, end - start), brick, problems)


def _blocks(segment: Segment, start: int, end: int) -> tuple[int, int]:
    return start - start % CACHE_BLOCK_BYTES, min(round_up(end, CACHE_BLOCK_BYTES), segment.stored_length)


def _widened(segment: Segment, access: _Access, start: int, end: int) -> int:
    """Return where a request should end, given the earlier requests for its segment."""
    if access.requests >= _SCATTERED_MAX:
        return segment.stored_length
    if access.last and 0 <= start - access.last.stop <= _GAP_BYTES_MAX:
        return _blocks(segment, start, max(end, start + _GROWTH * len(access.last)))[1]
    return end


def _take(found: _Range, data: Buffer, at: int, end: int) -> Buffer:
    found.used_at = trio.current_time()
    found.is_consumed |= end >= found.end
    return memoryview(data)[at - found.start : end - found.start]
