"""Reads of the data in compressed or encrypted segments."""

from collections.abc import Sequence
from typing import Final

import attrs

from dwd.bricks.calls import BrickCalls
from dwd.codec.buffer_pool import Buffer, joined
from dwd.codec.segment_frames import FrameCodec, FrameRange
from dwd.model.errors import DecryptionFailed, SegmentLost
from dwd.model.segment import Segment
from dwd.model.units import MIB
from dwd.segments.reader import SegmentReader

_INLINE_BYTES_MAX: Final = MIB // 2  # decoding up to this much is cheaper than a thread handoff


@attrs.frozen
class FrameReader:
    """The read methods of SegmentReader, for ranges of data instead of stored bytes."""

    _reader: SegmentReader
    _codec: FrameCodec
    _calls: BrickCalls

    def read_nowait(self, segment: Segment, at: int, length: int) -> Buffer | None:
        """Return a range if it is in memory and intact; otherwise None, and `read` is needed."""
        transform = segment.transform
        if transform is None or not length:
            return self._reader.read_nowait(segment, at, length)
        if length > _INLINE_BYTES_MAX:
            return None
        frames = FrameRange(transform, segment.length, at, length)
        stored = self._reader.read_nowait(segment, frames.start, frames.end - frames.start)
        try:
            return None if stored is None else self._codec.decode(frames, [stored])
        except DecryptionFailed:
            return None  # `read` reports it

    async def read(self, segment: Segment, at: int, length: int) -> Buffer:
        """Read and verify a range. Raises SegmentLost."""
        return joined(await self.read_pieces(segment, at, length))

    async def read_pieces(self, segment: Segment, at: int, length: int) -> list[Buffer]:
        """Read and verify a range. Raises SegmentLost."""
        transform = segment.transform
        if transform is None or not length:
            return await self._reader.read_pieces(segment, at, length)
        frames = FrameRange(transform, segment.length, at, length)
        stored: Sequence[Buffer] = await self._reader.read_pieces(segment, frames.start, frames.end - frames.start)
        try:
            if length <= _INLINE_BYTES_MAX:
                return [self._codec.decode(frames, stored)]
            return [await self._calls.compute(lambda: self._codec.decode(frames, stored))]
        except DecryptionFailed as error:
            raise SegmentLost(
                f"segment {segment.id:016x}: {error}, although its checksums match; find out who can write to the "
                "bricks, and restore the files from a backup"
            ) from error
