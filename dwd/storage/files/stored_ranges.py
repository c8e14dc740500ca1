"""The stored bytes behind a range of a segment, divided so that one node can read and decode each piece."""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from dwd.codec.encryption import nonce_of
from dwd.codec.places import Frames
from dwd.codec.segment_frames import FRAME_BYTES, FrameRange
from dwd.ec.layout import ShardRange, shard_ranges
from dwd.model.segment import Segment, Transform


class StoredRange(NamedTuple):
    """A piece of data. It is in one shard, unless it is a single frame."""

    length: int
    parts: list[ShardRange]
    frames: Frames | None = None


def stored_ranges(segment: Segment, at: int, length: int, key: bytes) -> Iterator[StoredRange]:
    """Divide a nonempty range of a segment's data, in order. `key` is that of the segment, if it is encrypted."""
    shard_length = segment.protection.shard_length(segment.stored_length)
    if (transform := segment.transform) is None:
        return (StoredRange(part.length, [part]) for part in shard_ranges(at, length, shard_length))
    return _framed(FrameRange(transform, segment.length, at, length), transform, shard_length, key)


def _framed(frame_range: FrameRange, transform: Transform, shard_length: int, key: bytes) -> Iterator[StoredRange]:
    ends, wanted, first, start = frame_range.offsets, frame_range.wanted, 0, frame_range.start
    while first < len(ends):
        shard_end = (start // shard_length + 1) * shard_length
        stop = max(first + 1, bisect_right(ends, shard_end - frame_range.start))
        end, number = frame_range.start + ends[stop - 1], frame_range.first + first
        data = range(first * FRAME_BYTES, min(stop * FRAME_BYTES, frame_range.length))
        skipped = max(0, wanted.start - data.start)
        sizes = transform.sizes[2 * number : 2 * (frame_range.first + stop)]
        yield StoredRange(
            min(data.stop, wanted.stop) - data.start - skipped,
            shard_ranges(start, end - start, shard_length),
            Frames(len(data), skipped, 0, nonce_of(number), key, sizes=sizes),
        )
        first, start = stop, end
