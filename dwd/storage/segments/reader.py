"""Segment reads, from the shard that holds the range or by reconstruction from any k others.

Only verified data is returned. If a shard is much slower than its peers, it is reconstructed concurrently and the first
result wins. Near shards are preferred to far ones (see `dwd.placement.locality`). Every damaged or missing shard is
reported.
"""

import errno
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from time import perf_counter
from typing import Final

import attrs
import trio

from dwd.codec.buffer_pool import Buffer, joined
from dwd.ec.layout import ShardRange, shard_ranges
from dwd.ec.reed_solomon import Codec
from dwd.model.buckets import is_bucket
from dwd.model.errors import (
    BrickFault,
    CorruptShard,
    FormatTooNew,
    ObjectArchived,
    SegmentLost,
    ShardMissing,
    is_exhaustion,
)
from dwd.model.ids import SegmentId, ShardIndex
from dwd.model.outages import UNREADABLE_NOW
from dwd.model.segment import Segment
from dwd.placement.locality import ShardLocality, nearest_copy, nearest_first
from dwd.ports import Brick, OnAnotherNode
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.calls import UNREADABLE, BrickCalls, ShardRead
from dwd.storage.bricks.reprobe import seek
from dwd.storage.segments.bucket_reads import BucketReader, SegmentCache, is_one_object
from dwd.storage.segments.counters import SegmentStatistics
from dwd.storage.segments.hedging import HedgePolicy
from dwd.storage.segments.outage import is_outage, is_recent_outage
from dwd.storage.segments.partial_reconstruction import Problems, in_halves
from dwd.storage.segments.polling import POLL_BYTES_MAX, DiskPoller
from dwd.storage.segments.reconstruction_cache import ReconstructedShardCache
from dwd.system.runtime.pausable_timeout import allowing

_REPLY_TIMEOUT_S: Final = 5.0  # brick timeout when no hedge is possible
_INLINE_BYTES_MAX: Final = 32 * 1024  # decoding a range this small is cheaper than a thread handoff

OnDamage = Callable[[SegmentId, ShardIndex], None]


@attrs.frozen
class _Source:
    """A readable shard and the brick that holds it."""

    index: ShardIndex
    brick: Brick


class SegmentReader:
    """The segment reader of a volume."""

    def __init__(
        self,
        bricks: Bricks,
        calls: BrickCalls,
        counters: SegmentStatistics,
        on_damage: OnDamage,
        *,
        cache: SegmentCache | None,
    ) -> None:
        self._bricks = bricks
        self._online = bricks.online()
        self._calls = calls
        self._counters = counters
        self._on_damage = on_damage
        self._hedging = HedgePolicy()
        self._poller = DiskPoller()
        self._computed = ReconstructedShardCache()
        self._computing: dict[SegmentId, trio.Event] = {}
        self.bucket = BucketReader(bricks, self.try_shard, cache=cache)

    def read_nowait(self, segment: Segment, at: int, length: int, *, poll: bool = False) -> Buffer | None:
        """Return bytes [at, at+length) if they are in memory and intact; otherwise None, and `read` is needed.

        With `poll`, a small read also succeeds if a local disk supplies the data promptly
        (`dwd.storage.segments.polling`).
        """
        if is_one_object(segment):
            if (held := self.bucket.read_nowait(segment, at, length)) is not None:
                self._count(length)
            return held
        pieces: list[Buffer] = []
        for requested in shard_ranges(at, length, segment.protection.shard_length(segment.stored_length)):
            part = self._nearest(segment, requested)
            brick = self._online.get(segment.bricks[part.index])
            try:
                piece = self._computed.find(segment.id, part) if self._computed.any else None
                if piece is None and brick is not None:
                    piece = brick.read(segment.id, part.index, part.offset, part.length, wait=False)
                    if piece is None and poll and length <= POLL_BYTES_MAX and not isinstance(brick, OnAnotherNode):
                        piece = self._poll(brick, segment.id, part)
            except UNREADABLE:
                return None
            if piece is None:
                return None
            pieces.append(piece)
        self._count(length)
        return joined(pieces)

    def _poll(self, brick: Brick, segment: SegmentId, part: ShardRange) -> Buffer | None:
        started_at = perf_counter()
        piece = self._poller.poll(brick, segment, part)
        if piece is not None:
            self._counters.polled += 1
            self._hedging.note(brick.id, perf_counter() - started_at)  # or only slow disks would set the threshold
        return piece

    def _count(self, length: int) -> None:
        self._counters.reads += 1
        self._counters.bytes_read += length

    async def read(self, segment: Segment, at: int, length: int) -> Buffer:
        """Read and verify bytes [at, at+length) of a segment. Raises the same errors as `read_pieces`."""
        return joined(await self.read_pieces(segment, at, length))

    async def read_pieces(self, segment: Segment, at: int, length: int) -> list[Buffer]:
        """Read and verify a range of a segment, returning one buffer per shard.

        Raises:
            SegmentLost: fewer than k shards are readable.
        """
        shard_length = segment.protection.shard_length(segment.stored_length)
        if is_one_object(segment):
            problems: Problems = []
            if (fetched := await self.bucket.read(segment, at, length, problems)) is None:
                raise lost(segment, problems)
            self._count(length)
            return fetched
        pieces = [await self._read_or_raise(segment, part) for part in shard_ranges(at, length, shard_length)]
        self._count(length)
        return pieces

    async def _read_or_raise(self, segment: Segment, part: ShardRange) -> Buffer:
        """Read a shard range, probing the offline bricks if it needs them. Raises SegmentLost."""
        problems: Problems = []
        has_returned = False
        for _ in range(2):
            offline = [number for number in segment.bricks if number not in self._online]
            if (piece := await self._read_part(segment, part, problems)) is not None:
                return piece
            await seek(self._bricks, offline)
            if not (has_returned := any(number in self._online for number in offline)):
                break
        is_transient = has_returned or is_recent_outage(self._bricks, segment, problems)
        may_return = is_transient or is_outage(self._bricks, segment, problems)
        if (piece := await self._salvage(segment, part, problems)) is not None:
            return piece
        failure = lost(segment, problems, may_return=may_return)
        failure.is_transient = is_transient
        raise failure

    async def is_readable(self, segment: Segment) -> bool:
        """Return whether k shards are intact at every offset, even if fewer than k are entirely intact."""
        problems: Problems = []
        for index in range(segment.protection.width):
            part = ShardRange(ShardIndex(index), 0, segment.protection.shard_length(segment.stored_length))
            if not (await self._from_bricks(segment, part, problems) or await self._salvage(segment, part, problems)):
                return False
        return True

    async def _from_bricks(self, segment: Segment, part: ShardRange, problems: Problems) -> Buffer | None:
        """Read a range from its shard or reconstruct it, bypassing the cache of reconstructed shards."""
        brick = self._bricks.find(segment.bricks[part.index])
        piece = None if brick is None else await self.try_shard(segment, part, brick, problems)
        if piece is not None:
            return piece
        found = await self.compute(segment, [part.index], part.offset, part.length, problems)
        return None if found is None else found[part.index]

    async def _salvage(self, segment: Segment, part: ShardRange, problems: Problems) -> Buffer | None:
        """Recover piecewise a range that could not be read in one piece."""
        pieces: list[Buffer] | None = await in_halves(
            segment,
            range(part.offset, part.offset + part.length),
            lambda span: self._from_bricks(segment, ShardRange(part.index, span.start, len(span)), problems),
            problems,
        )
        return None if pieces is None else joined(pieces)

    def _nearest(self, segment: Segment, part: ShardRange) -> ShardRange:
        """Redirect a range to the nearest copy if the segment is replicated."""
        if segment.protection.k > 1 or len(segment.bricks) == 1:
            return part
        index = nearest_copy(segment.protection, part.index, self._localities(segment))
        return part if index == part.index else attrs.evolve(part, index=index)

    def _localities(self, segment: Segment) -> list[ShardLocality]:
        bricks = self._bricks
        return [
            ShardLocality(ShardIndex(index), number in self._online, bricks.is_suspect(number), bricks.distance(number))
            for index, number in enumerate(segment.bricks)
        ]

    async def _read_part(self, segment: Segment, requested: ShardRange, problems: Problems) -> Buffer | None:
        part = self._nearest(segment, requested)
        number = segment.bricks[part.index]
        kept = self._computed.find(segment.id, part)
        if kept is not None:
            return kept
        brick = self._bricks.find(number)
        if brick is not None and not self._bricks.is_suspect(number):
            return await self._read_hedged(segment, part, brick, problems)
        computed = await self._compute_streamed(segment, part, problems)
        if computed is None and brick is not None:
            return await self.try_shard(segment, part, brick, problems)
        return computed

    # -- Direct reads --------------------------------------------------------------------------------------------------

    async def _read_hedged(self, segment: Segment, part: ShardRange, brick: Brick, problems: Problems) -> Buffer | None:
        """Read from the brick, and reconstruct if it fails or is slow. The first result wins."""
        shard_read = ShardRead(brick, segment.id, part)
        self._hedging.note(brick.id, await self._calls.request(shard_read, self._hedging.threshold_s))
        if not shard_read.ended:
            return await self._hedge(segment, shard_read, problems)
        if shard_read.failure is not None:
            problems.append(shard_read.failure)
            await self.report(segment.id, part.index, brick, shard_read.failure)
            return await self._compute_streamed(segment, part, problems)
        return shard_read.found

    async def _hedge(self, segment: Segment, shard_read: ShardRead, problems: Problems) -> Buffer | None:
        """Race reconstruction against a slow read."""
        part = shard_read.part
        if not self._hedging.take():
            async with allowing(_REPLY_TIMEOUT_S):
                await shard_read.answered.wait()
        if shard_read.found is not None:
            return shard_read.found
        self._counters.hedges += 1
        computed: Buffer | None = None
        with trio.CancelScope() as race:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_when_found, shard_read, race)
                computed = await self._compute_streamed(segment, part, problems)
                if computed is None:
                    async with allowing(_REPLY_TIMEOUT_S):
                        await shard_read.answered.wait()
                race.cancel()
        if shard_read.failure is not None:
            problems.append(shard_read.failure)
            await self.report(segment.id, part.index, shard_read.brick, shard_read.failure)
        elif computed is None and shard_read.found is None:
            timeout = BrickFault(f"brick {shard_read.brick.id} has not responded for {_REPLY_TIMEOUT_S:.0f} s")
            timeout.__cause__ = OSError(errno.ETIMEDOUT, str(timeout))
            problems.append(timeout)
        self._counters.hedges_won += computed is not None
        return shard_read.found if computed is None else computed

    async def try_shard(self, segment: Segment, part: ShardRange, brick: Brick, problems: Problems) -> Buffer | None:
        """Read a range of one shard. On failure, add to `problems`, report the shard and return None."""
        started_at = trio.current_time()
        try:
            return await self._calls.read(brick, segment.id, part.index, part.offset, part.length)
        except UNREADABLE as fault:
            problems.append(fault)
            await self.report(segment.id, part.index, brick, fault)
        finally:
            if not is_bucket(brick.id):
                self._hedging.note(brick.id, trio.current_time() - started_at)
        return None

    async def report(
        self, segment: SegmentId, index: ShardIndex, brick: Brick, fault: CorruptShard | BrickFault | FormatTooNew
    ) -> None:
        """Report an unreadable shard to the healer, unless the whole brick is at fault."""
        if isinstance(fault, CorruptShard):
            self._counters.damaged += 1
            self._on_damage(segment, index)
        elif is_bucket(brick.id) and not isinstance(fault, ShardMissing):
            return  # a failed request says nothing about the object
        elif isinstance(fault, BrickFault) and not is_exhaustion(fault) and await self._bricks.inspect(brick.id):
            self._counters.missing += isinstance(fault, ShardMissing)
            self._on_damage(segment, index)

    # -- Reconstruction ------------------------------------------------------------------------------------------------

    async def _compute_streamed(self, segment: Segment, part: ShardRange, problems: Problems) -> Buffer | None:
        """Reconstruct a shard range. For sequential reads, reconstruct all unavailable data shards at once."""
        while (busy := self._computing.get(segment.id)) is not None:
            await busy.wait()
        kept = self._computed.find(segment.id, part)
        if kept is not None:
            return kept
        if self._computed.is_streamed(segment.id, part):
            self._computing[segment.id] = done = trio.Event()
            try:
                piece = await self._compute_whole(segment, part, problems)
            finally:
                del self._computing[segment.id]
                done.set()
            if piece is not None:
                return piece
        # A range may succeed where whole shards fail: corruption affects single blocks, and suspected bricks can still
        # be read.
        found = await self.compute(segment, [part.index], part.offset, part.length, problems)
        return None if found is None else _slice(found[part.index], 0, part.length)

    async def _compute_whole(self, segment: Segment, part: ShardRange, problems: Problems) -> Buffer | None:
        protection = segment.protection
        missing = {
            ShardIndex(index) for index in range(protection.k) if self._bricks.is_suspect(segment.bricks[index])
        } | {part.index}
        length = protection.shard_length(segment.stored_length)
        shards = await self._compute(segment, missing, 0, length, problems)
        if shards is None:
            return None
        for index, body in shards.items():
            if index < protection.k:  # a sequential reader needs these too, and they are already verified
                self._computed.keep(segment.id, index, body)
        return _slice(shards[part.index], part.offset, part.length)

    async def compute(
        self, segment: Segment, wanted: Collection[ShardIndex], offset: int, length: int, problems: Problems
    ) -> dict[ShardIndex, Buffer] | None:
        """Reconstruct one range of the wanted shards from any k others; None if fewer are readable."""
        shards = await self._compute(segment, wanted, offset, length, problems)
        return None if shards is None else {index: shards[index] for index in wanted}

    async def _compute(
        self, segment: Segment, wanted: Collection[ShardIndex], offset: int, length: int, problems: Problems
    ) -> dict[ShardIndex, Buffer] | None:
        """Reconstruct like `compute`, but also return the source shards."""
        reconstruction = _Reconstruction(segment, self._sources(segment, wanted, problems), wanted, offset, length)
        await self._calls.compute(reconstruction.from_memory)
        if reconstruction.found is None:
            await self._gather(reconstruction, problems)
            if not reconstruction.is_ready:
                return None
            if length <= _INLINE_BYTES_MAX:
                reconstruction.decode()
            else:
                await self._calls.compute(reconstruction.decode)
        self._counters.reconstructed += 1
        self._counters.decoding_s += reconstruction.decoding_s
        return reconstruction.found

    def _sources(self, segment: Segment, without: Collection[ShardIndex], problems: Problems) -> list[_Source]:
        """Return the readable shards: healthy bricks first, then near ones, and data before parity."""
        sources = []
        for locality in nearest_first(self._localities(segment)):
            number = segment.bricks[locality.index]
            brick = self._bricks.find(number)
            if brick is None:
                problems.append(BrickFault(f"shard {locality.index} is on brick {number}, which is offline"))
            elif locality.index not in without:
                sources.append(_Source(locality.index, brick))
        return sources

    async def _gather(self, reconstruction: "_Reconstruction", problems: Problems) -> None:
        """Read shards concurrently until k are available or no source is left."""
        sources, available = reconstruction.sources, reconstruction.available
        need = reconstruction.segment.protection.k
        waiting = iter([source for source in sources if source.index not in available])
        active_readers = need - len(available)
        async with trio.open_nursery() as nursery:

            async def read_until_found() -> None:
                nonlocal active_readers
                for source in waiting:
                    part = ShardRange(source.index, reconstruction.offset, reconstruction.length)
                    piece = await self.try_shard(reconstruction.segment, part, source.brick, problems)
                    if piece is not None:
                        available[source.index] = piece
                        break
                active_readers -= 1
                if reconstruction.is_ready or not active_readers:
                    nursery.cancel_scope.cancel()

            async def add_readers_when_slow() -> None:
                nonlocal active_readers
                await trio.sleep(self._hedging.threshold_s)
                for _ in range(len(sources) - need):
                    active_readers += 1
                    nursery.start_soon(read_until_found)

            for _ in range(active_readers):
                nursery.start_soon(read_until_found)
            nursery.start_soon(add_readers_when_slow)


async def _cancel_when_found(shard_read: ShardRead, race: trio.CancelScope) -> None:
    await shard_read.answered.wait()
    if shard_read.found is not None:
        race.cancel()


class _Reconstruction:
    """The reconstruction of one shard range from other shards, partly in threads."""

    def __init__(
        self, segment: Segment, sources: Sequence[_Source], wanted: Collection[ShardIndex], offset: int, length: int
    ) -> None:
        self.segment = segment
        self.sources = sources
        self.offset = offset
        self.length = length
        self.available: dict[ShardIndex, Buffer] = {}
        self.found: dict[ShardIndex, Buffer] | None = None  # the result and its sources, once decoded
        self.decoding_s = 0.0
        self._wanted = sorted(wanted)

    @property
    def is_ready(self) -> bool:
        """Whether k shards are available."""
        return len(self.available) >= self.segment.protection.k

    def from_memory(self) -> None:
        """Read the sources that need no disk I/O, and decode if they suffice. Runs in a thread."""
        for source in self.sources[: self.segment.protection.k]:
            with suppress(*UNREADABLE):
                piece = source.brick.read(self.segment.id, source.index, self.offset, self.length, wait=False)
                if piece is not None:
                    self.available[source.index] = piece
        if self.is_ready:
            self.decode()

    def decode(self) -> None:
        """Reconstruct the wanted shards from the available ones."""
        started_at = perf_counter()
        codec = Codec(self.segment.protection)
        self.found = self.available | codec.reconstruct(self.available, self._wanted, self.length)
        self.decoding_s = perf_counter() - started_at


def _slice(body: Buffer, offset: int, length: int) -> Buffer:
    """Return a view of a range of the buffer."""
    return memoryview(body)[offset : offset + length]


def lost(segment: Segment, problems: Problems, *, may_return: bool = False) -> SegmentLost:
    """Return the error to raise when too few shards are readable. With `may_return`, a hard mount keeps trying."""
    why = "; ".join(dict.fromkeys(map(str, problems)))
    if is_one_object(segment) and not any(isinstance(error, CorruptShard | ShardMissing) for error in problems):
        is_archived = any(isinstance(error.__cause__, ObjectArchived) for error in problems)
        outage = SegmentLost(f"segment {segment.id:016x} {'cannot be read' if is_archived else UNREADABLE_NOW} ({why})")
        outage.is_outage = True
        return outage
    subject = f"segment {segment.id:016x}" + (f" {UNREADABLE_NOW}" if may_return else "")
    return SegmentLost(
        f"{subject}: fewer than the {segment.protection.k} required shards are readable ({why}); "
        "bring a missing brick back, or restore the files from a backup"
    )
