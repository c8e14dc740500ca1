"""Segments and the extents that point into them."""

from struct import Struct
from typing import Final, NamedTuple

import msgspec

from dwd.model.buckets import is_bucket
from dwd.model.ids import BrickId, InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection

NOWHERE: Final = 1 << 32  # sentinel segment offset: a remote region could not supply this range
_DIGEST_BYTES: Final = 32
_TRANSFORM: Final = Struct("<IB")  # stored length, length of the salt; then the salt and the sizes


class Transform(NamedTuple):
    """How a segment was compressed and encrypted (dwd.codec.segment_frames)."""

    stored_length: int
    salt: bytes  # empty if it is not encrypted
    sizes: bytes  # u16 per frame: its compressed size, or 0 if it is not compressed; empty if none is

    def encode(self) -> bytes:
        """Return the bytes that follow the digest in a segment's descriptor."""
        return _TRANSFORM.pack(self.stored_length, len(self.salt)) + self.salt + self.sizes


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
    length: int  # of its data, to which extents refer
    live: int  # bytes still referenced by extents
    bricks: tuple[BrickId, ...]
    descriptor: bytes  # the digest, then the transform if it has one
    wanted: Protection | None = None  # target protection if written with a fallback mode or in a bucket

    @property
    def digest(self) -> bytes:
        """The BLAKE3 hash of the stored bytes."""
        return self.descriptor[:_DIGEST_BYTES]

    @property
    def transform(self) -> Transform | None:
        """How the stored bytes derive from the data, or None if they are the same."""
        if len(self.descriptor) <= _DIGEST_BYTES:
            return None
        stored_length, salt_bytes = _TRANSFORM.unpack_from(self.descriptor, _DIGEST_BYTES)
        rest = self.descriptor[_DIGEST_BYTES + _TRANSFORM.size :]
        return Transform(stored_length, rest[:salt_bytes], rest[salt_bytes:])

    @property
    def stored_length(self) -> int:
        """The number of bytes that are cut into shards."""
        if len(self.descriptor) <= _DIGEST_BYTES:
            return self.length
        return int(_TRANSFORM.unpack_from(self.descriptor, _DIGEST_BYTES)[0])

    def transformed(self, transform: Transform | None, length: int) -> "Segment":
        """Return the record of a segment that was written as the stored form of `length` bytes of data."""
        suffix = b"" if transform is None else transform.encode()
        return msgspec.structs.replace(self, length=length, descriptor=self.digest + suffix)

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
