"""The entry point for writing, reading and rebuilding a volume's segments.

A segment returned by `write` is durable on its bricks, so a command may reference it. A read returns verified data or
raises; data that one brick cannot supply is reconstructed from any k other shards.
"""

import secrets
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final

import trio

from dwd.codec.buffer_pool import RECEIVED, Buffer, Writable
from dwd.codec.encryption import SALT_BYTES
from dwd.codec.segment_frames import FrameCodec, FrameRange, stored_bytes_max
from dwd.ec.layout import ShardRange
from dwd.model.errors import BrickFault, CorruptShard, FormatTooNew, NoSpace, ShardMissing, is_exhaustion
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import SEGMENT_BYTES_MAX, SEGMENT_WRITES_MAX, SHARDS_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment, Transform
from dwd.ports import Brick, DiskTraffic, OnDisk
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.calls import UNREADABLE, BrickCalls
from dwd.storage.segments.bucket_reads import SegmentCache
from dwd.storage.segments.counters import SegmentStatistics
from dwd.storage.segments.frame_reader import FrameReader
from dwd.storage.segments.partial_reconstruction import Problems
from dwd.storage.segments.quarantine import ShardQuarantine
from dwd.storage.segments.reader import SegmentReader
from dwd.storage.segments.rebuilder import Rebuilder
from dwd.storage.segments.writer import SegmentWriter
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire.brick_messages import REMOVALS_MAX

PAYLOAD_SLACK = SHARDS_MAX * 64  # space after a segment's data for padding its last shards

_EXHAUSTED_ATTEMPTS: Final = 60  # to verify a shard while the process has no free descriptor
_BUCKET_REMOVALS: Final = 8  # at once
_EXHAUSTED_S: Final = 1.0


class Segments:
    """All segments of a volume, accessed through this node's brick set."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        volume: VolumeId,
        bricks: Bricks,
        protection: Protection,
        codec: FrameCodec | None = None,
        *,
        owns: Callable[[SegmentId], bool],
        on_damage: Callable[[SegmentId, ShardIndex], None],
        on_written: Callable[[SegmentId, Buffer], None],
        cache: SegmentCache | None = None,
    ) -> None:
        """Initialize the store. `owns` must be safe to call from any thread; `cache` keeps data of the bucket."""
        self.codec = codec or FrameCodec()
        self.brick_set = bricks
        self.protection = protection  # default for writes
        self.counters = SegmentStatistics()
        self.in_flight: set[SegmentId] = set()  # being written, or written but not yet committed
        self.on_damage: Final = on_damage  # must not block
        self.on_written: Final = on_written  # must not retain the buffer
        self._writing = trio.CapacityLimiter(SEGMENT_WRITES_MAX)  # each write holds its parity in memory
        self._calls = BrickCalls(bricks, owns=owns)
        self.quarantine = ShardQuarantine(bricks, self._calls)
        self._writer = SegmentWriter(volume, bricks, self._calls, self.counters)
        self._reader = SegmentReader(bricks, self._calls, self.counters, self._damaged, cache=cache)
        self._rebuilder = Rebuilder(volume, bricks, self._calls, self._reader, self.counters)
        data = FrameReader(self._reader, self.codec, self._calls) if self.codec.is_active else self._reader
        self.read_nowait = data.read_nowait
        self.read = data.read
        self.read_pieces = data.read_pieces
        self.read_stored = self._reader.read_pieces
        self.bucket_reader = self._reader.bucket
        self.is_readable = self._reader.is_readable
        self.rebuild = self._rebuilder.rebuild
        self.reencode = self._rebuilder.reencode
        self.bricks_used = self._rebuilder.bricks_used

    def _damaged(self, segment: SegmentId, index: ShardIndex) -> None:
        self.on_damage(segment, index)

    @property
    def bricks(self) -> Mapping[BrickId, Brick]:
        """The online bricks."""
        return self.brick_set.online()

    async def write(
        self,
        segment: SegmentId,
        buffer: Writable,
        length: int,
        wanted: Protection | None = None,
        margin: int = 0,
        freed: Collection[BrickId] = (),
    ) -> Segment:
        """Store the first `length` bytes of a buffer as a new segment.

        The buffer must have `PAYLOAD_SLACK` extra bytes and must not be modified. The segment is written at `wanted`
        (None for the volume's default), or else at the strongest protection that fits. It must survive the loss of at
        least `margin` shards, which cannot exceed the parity count of `wanted`. The caller removes the id from
        `in_flight` once a command has committed the segment or never will. The reserve of the `freed` bricks may be
        used, because the segment replaces larger shards on them.

        Raises:
            NoSpace: the bricks are full or too few for `margin`; nothing is left behind.
            BrickFault: no brick accepts shards.
        """
        self.in_flight.add(segment)
        self._writing.total_tokens = 2 * self._writer.fit_concurrency(self.protection)  # half are being encoded
        written = None
        try:
            async with self._writing:
                stored, transform = await self._transform(buffer, length)
                stored_length = length if transform is None else transform.stored_length
                written = await self._writer.write(
                    segment, stored, stored_length, wanted or self.protection, margin, freed
                )
        finally:
            if written is None:
                self.in_flight.discard(segment)
        if transform is not None:
            written = written.transformed(transform, length)
        self.counters.data_written += length
        self.on_written(segment, memoryview(buffer)[:length])
        self.bucket_reader.keep_written(written, memoryview(stored)[: written.stored_length])
        return written

    async def _transform(self, buffer: Writable, length: int) -> tuple[Writable, Transform | None]:
        """Return the buffer with the bytes to store, which are compressed and encrypted if the volume asks for it."""
        if not self.codec.is_active:
            return buffer, None
        stored, salt = RECEIVED.allocate(stored_bytes_max(length) + PAYLOAD_SLACK), secrets.token_bytes(SALT_BYTES)
        transform = await self._calls.compute(lambda: self.codec.encode(memoryview(buffer)[:length], salt, stored))
        return (buffer if transform is None else stored), transform

    def prefetch(self, segment: Segment, at: int, length: int) -> bool:
        """Start fetching a range of data from the bucket. Return False if there is no memory for it."""
        if (transform := segment.transform) is not None:
            frames = FrameRange(transform, segment.length, at, length)
            at, length = frames.start, frames.end - frames.start
        return self.bucket_reader.prefetch(segment, at, length)

    async def abandon(self, segments: Iterable[Segment]) -> None:
        """Delete the shards of segments that will never be committed, even if cancelled. Leftovers are swept."""
        locations = [
            (brick, segment.id, ShardIndex(index))
            for segment in segments
            for index, number in enumerate(segment.bricks)
            if (brick := self.brick_set.find(number)) is not None
        ]
        await self._calls.abandon(locations)

    def owns(self, segment: SegmentId) -> bool:
        """Return whether this group may remove a segment's shards. Another group may have its record."""
        return self._calls.owns(segment)

    def leave_behind(self, segment: Segment) -> None:
        """Leave an uncommitted segment's shards to the sweep, when no task can wait for their removal."""
        self._calls.left_behind.update(segment.bricks)

    def request_sweep(self) -> None:
        """Have all bricks swept soon, because another group may have left shards that this one now owns."""
        self._calls.left_behind.update(self.brick_set.records().keys())

    def leavings(self, number: BrickId) -> int:
        """Return a counter that rises whenever an unreferenced shard may have been left on a brick."""
        return self.brick_set.faults(number) + self._calls.left_behind[number]

    async def remove_shard(self, segment: SegmentId, index: ShardIndex, number: BrickId) -> None:
        """Delete a shard if its brick is online. Raises BrickFault."""
        brick = self.brick_set.find(number)
        if brick is not None and self.owns(segment):
            await self._calls.remove(brick, lambda: brick.remove_shard(segment, index))

    async def remove_shards(self, number: BrickId, shards: Iterable[tuple[SegmentId, ShardIndex]]) -> None:
        """Delete shards of one brick in batches. Raises BrickFault, also if the brick is offline."""
        brick, shards = self._online(number), list(shards)
        if not isinstance(brick, OnDisk):
            await map_concurrently(shards, lambda shard: self.remove_shard(*shard, number), _BUCKET_REMOVALS)
            self._online(number)
            return
        for start in range(0, len(shards), REMOVALS_MAX):
            if owned := [shard for shard in shards[start : start + REMOVALS_MAX] if self.owns(shard[0])]:
                await self._calls.remove(brick, partial(brick.remove_shards, owned))

    def _online(self, number: BrickId) -> Brick:
        if (brick := self.brick_set.find(number)) is None:
            raise BrickFault(f"brick {number} is offline")
        return brick

    async def traffic(self, number: BrickId) -> DiskTraffic | None:
        """Return the traffic of a brick's disk, or None if it reports none. Raises BrickFault."""
        brick = self._online(number)
        return await self._calls.call(brick, brick.traffic) if isinstance(brick, OnDisk) else None

    async def lacks(self, number: BrickId, segment: SegmentId, index: ShardIndex) -> bool:
        """Return whether a brick has no file for a shard, intact or not. Raises BrickFault if that is unknown."""
        fault = await self._fault_of(self._online(number), segment, index)
        if isinstance(fault, BrickFault) and not isinstance(fault, ShardMissing):
            await self._reader.report(segment, index, self._online(number), fault)
            raise fault
        return isinstance(fault, ShardMissing)

    async def verify(self, segment: Segment) -> list[tuple[ShardIndex, str]]:
        """Read every shard in full, and return the damaged or missing ones with their problems."""
        found = [(ShardIndex(i), await self.verify_shard(segment, ShardIndex(i))) for i in range(len(segment.bricks))]
        return [(index, problem) for index, problem in found if problem is not None]

    async def verify_shard(self, segment: Segment, index: ShardIndex) -> str | None:
        """Read a full shard from disk and return its problem, if any. Damage is also reported to the healer."""
        brick = self.brick_set.find(segment.bricks[index])
        if brick is None:
            return f"its brick {segment.bricks[index]} is offline"
        fault = await self._fault_of(brick, segment.id, index)
        if fault is None:
            return None
        await self._reader.report(segment.id, index, brick, fault)
        return str(fault)

    async def is_intact(self, segment: Segment, index: ShardIndex) -> bool:
        """Return whether a full shard verifies on disk, without reporting damage; the caller repairs it."""
        brick = self.brick_set.find(segment.bricks[index])
        return brick is not None and await self._fault_of(brick, segment.id, index) is None

    async def _fault_of(
        self, brick: Brick, segment: SegmentId, index: ShardIndex
    ) -> CorruptShard | BrickFault | FormatTooNew | None:
        for attempts_left in reversed(range(_EXHAUSTED_ATTEMPTS)):
            try:
                await self._calls.call(brick, lambda: brick.verify_shard(segment, index))
            except UNREADABLE as fault:
                if not (attempts_left and is_exhaustion(fault)):
                    return fault
                await trio.sleep(_EXHAUSTED_S)
            else:
                break
        return None

    async def missing_shards(self, segment: Segment) -> list[tuple[ShardIndex, str]]:
        """Return the shards that are missing or cannot be opened, reading only the first block of each."""
        missing: list[tuple[ShardIndex, str]] = []
        for index, number in enumerate(segment.bricks):
            problems: Problems = [BrickFault(f"shard {index} is on brick {number}, which is offline")]
            part, brick = ShardRange(ShardIndex(index), 0, min(1, segment.stored_length)), self.brick_set.find(number)
            if brick is None or await self._reader.try_shard(segment, part, brick, problems) is None:
                missing.append((part.index, str(problems[-1])))
        return missing


def new_buffer(length: int) -> bytearray:
    """Return a zeroed buffer suitable for `Segments.write`."""
    if length > SEGMENT_BYTES_MAX:
        raise NoSpace(f"a segment of {length} bytes exceeds the limit of {SEGMENT_BYTES_MAX}")
    return bytearray(length + PAYLOAD_SLACK)
