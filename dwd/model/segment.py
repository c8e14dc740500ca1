"""Segments and the extents that point into them."""

from typing import Final

import msgspec

from dwd.model.buckets import is_bucket
from dwd.model.ids import BrickId, InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection

NOWHERE: Final = 1 << 32  # sentinel segment offset: a remote region could not supply this range


class PackedRange(msgspec.Struct, frozen=True, array_like=True):
    """A file range packed into a segment, with its offsets in the file and in the segment."""

    inode: InodeNumber
    offset: int  # in the file
    length: int
    at: int  # in the segment


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """A stored segment. Its data is immutable, but `live` and `bricks` change. bricks[i] holds shard i."""

    changed: LogIndex
    id: SegmentId
    protection: Protection
    length: int
    live: int  # bytes still referenced by extents
    bricks: tuple[BrickId, ...]
    digest: bytes  # BLAKE3 of its data
    wanted: Protection | None = None  # target protection if written with a fallback mode or in a bucket

    @property
    def meant(self) -> Protection:
        """The segment's target protection."""
        return self.wanted or self.protection

    @property
    def in_bucket(self) -> bool:
        """Whether the segment is one object in a bucket, which provides the redundancy."""
        return len(self.bricks) == 1 and is_bucket(self.bricks[0])

    @property
    def is_fallback(self) -> bool:
        """Whether the segment is on disks with weaker protection than intended."""
        return self.wanted is not None and not self.in_bucket


class Extent(msgspec.Struct, frozen=True, array_like=True):
    """A range of a file. Its file offset is part of its key.

    The data is in a segment, or in `data` if it was written inline. It is in neither if a remote region could not
    supply it (ADR 31).
    """

    changed: LogIndex
    length: int
    segment: SegmentId = SegmentId(0)  # 0: inline
    at: int = 0  # in the segment
    data: bytes = b""

    @property
    def inline(self) -> bool:
        """Whether the data is not in a segment: it is either stored in this record or missing."""
        return self.segment == 0

    @property
    def missing(self) -> bool:
        """Whether this range has data that is unavailable in this region."""
        return self.segment == 0 and not self.data

    def part(self, skip: int, length: int) -> "Extent":
        """Return the sub-extent of `length` bytes that starts `skip` bytes into this one."""
        if self.inline:
            return Extent(self.changed, length, data=self.data[skip : skip + length])
        return Extent(self.changed, length, self.segment, self.at + skip)
