"""The `Brick` implementation for a prefix in an S3 bucket. A shard is one object, with the layout of a shard file."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from dwd.bricks.io.bucket_identity import check_superblock, read_superblock
from dwd.codec.blocks import covering_blocks, verify_blocks
from dwd.codec.buffer_pool import Buffer
from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.model.buckets import parse_s3_url
from dwd.model.errors import BrickFault, CorruptShard, DwError, FormatTooNew, NoSpace, ShardMissing, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.net.s3 import S3Bucket
from dwd.ports import BrickSpace

SHARDS: Final = "shards/"
STRAYS: Final = "strays/"
_NAME: Final = re.compile(r"([0-9a-f]{16})\.(0|[1-9][0-9]{0,2})")
_OBJECT_BYTES_MAX: Final = HEADER_BYTES + 2 * SEGMENT_BYTES_MAX
_CAPACITY: Final = 1 << 50  # an object store reports no capacity
_DEVICE: Final = -2  # no local device has this number
_QUARANTINE_S: Final = 86_400


def shard_key(segment: SegmentId, index: int) -> str:
    """Return the key of a shard, relative to the brick's prefix."""
    return f"{SHARDS}{segment % 256:02x}/{shard_name(segment, index)}"


def shard_name(segment: SegmentId, index: int) -> str:
    """Return the last component of a shard's key."""
    return f"{segment:016x}.{index}"


def shard_of(key: str) -> tuple[SegmentId, ShardIndex] | None:
    """Return the shard that the last component of a key names, if any."""
    found = _NAME.fullmatch(key.rpartition("/")[2])
    return None if found is None else (SegmentId(int(found[1], 16)), ShardIndex(int(found[2])))


class BucketBrick:
    """An open bucket brick. See `dwd.ports.Brick` for the guarantees of its methods."""

    def __init__(self, url: str, volume: VolumeId, brick: BrickId) -> None:
        """Open an existing brick. Blocks. Raises BrickFault, VolumeMismatch, FormatTooNew."""
        self._url = url
        name, self._prefix = parse_s3_url(url)
        with _as_brick_faults():
            self._bucket = S3Bucket(name)
            self._superblock = check_superblock(url, read_superblock(self._bucket, url), volume, brick)

    @property
    def id(self) -> BrickId:
        """The brick id from the superblock."""
        return self._superblock.brick

    @property
    def uuid(self) -> bytes:
        """The UUID from the superblock."""
        return self._superblock.uuid

    def probe(self) -> None:
        """Check that the prefix still holds this brick."""
        with _as_brick_faults():
            found = check_superblock(
                self._url, read_superblock(self._bucket, self._url), self._superblock.volume, self.id
            )
        if found != self._superblock:
            raise VolumeMismatch(f"{self._url} has been taken over by `dwd recover` on another machine")

    def close(self) -> None:
        """Close the idle connections."""
        self._bucket.close()

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard. An existing object is never overwritten."""
        key, content = self._prefix + shard_key(segment, index), b"".join(image)
        with _as_brick_faults():
            # A repeated request finds the object of its first attempt.
            if not self._bucket.create(key, content) and self._bucket.get(key, HEADER_BYTES) != content[:HEADER_BYTES]:
                raise BrickFault(f"{self._url}: shard {shard_name(segment, index)} already exists with other contents")

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read and verify a range of a shard's body."""
        if not wait:
            return None
        header = self._header(segment, index, self._fetch(segment, index, 0, HEADER_BYTES))
        if not 0 <= offset <= offset + length <= header.shard_length:
            raise CorruptShard(f"{self._url}: the range is outside shard {shard_name(segment, index)}")
        start, end = covering_blocks(offset, length, header.shard_length)
        data = self._fetch(segment, index, HEADER_BYTES + start, end - start)
        if len(data) != end - start:
            raise CorruptShard(f"{self._url}: shard {shard_name(segment, index)} is truncated")
        verify_blocks(header.checksums, start, data, header.shard_length)
        return memoryview(data)[offset - start : offset - start + length]

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body."""
        found = self._body(segment, index)
        if len(found) != len(body):
            raise CorruptShard(f"{self._url}: shard {shard_name(segment, index)} has the wrong length")
        body[:] = found

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Download and verify an entire shard."""
        self._body(segment, index)

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard."""
        with _as_brick_faults():
            self._bucket.delete([self._prefix + shard_key(segment, index)])

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield every shard."""
        with _as_brick_faults():
            for one in self._bucket.list(self._prefix + SHARDS):
                if (shard := shard_of(one.key)) is not None and one.key == self._prefix + shard_key(*shard):
                    yield shard

    def set_aside(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a day."""
        with _as_brick_faults():
            self._bucket.move(self._prefix + shard_key(segment, index), self._stray_key(segment, index))
        return True

    def list_aside(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield the quarantined shards, and delete those that have expired."""
        with _as_brick_faults():
            for one in self._bucket.list(self._prefix + STRAYS):
                if (shard := shard_of(one.key)) is None or one.key != self._stray_key(*shard):
                    continue
                if time.time() - one.modified > _QUARANTINE_S:
                    self._bucket.delete([one.key])
                else:
                    yield shard

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Restore a quarantined shard if its segment has this digest."""
        with _as_brick_faults():
            page = self._bucket.get(self._stray_key(segment, index), HEADER_BYTES)
            try:
                if page is None or decode_shard_header(page).digest != digest:
                    return False
            except CorruptShard:
                return False
            return self._bucket.move(self._stray_key(segment, index), self._prefix + shard_key(segment, index))

    def space(self) -> BrickSpace:
        """Return a nominal capacity."""
        return BrickSpace(_CAPACITY, _CAPACITY, _DEVICE)

    def _stray_key(self, segment: SegmentId, index: ShardIndex) -> str:
        return self._prefix + STRAYS + shard_name(segment, index)

    def _fetch(self, segment: SegmentId, index: ShardIndex, start: int, length: int) -> bytes:
        with _as_brick_faults():
            data = self._bucket.get(self._prefix + shard_key(segment, index), length, start)
        if data is None:
            raise ShardMissing(f"{self._url}: shard {shard_name(segment, index)} does not exist")
        return data

    def _header(self, segment: SegmentId, index: ShardIndex, page: bytes) -> ShardHeader:
        header = decode_shard_header(page)
        if (header.volume, header.segment, header.index) != (self._superblock.volume, segment, index):
            raise CorruptShard(f"{self._url}: the object of shard {shard_name(segment, index)} holds another shard")
        return header

    def _body(self, segment: SegmentId, index: ShardIndex) -> memoryview:
        data = self._fetch(segment, index, 0, _OBJECT_BYTES_MAX)
        header, body = self._header(segment, index, data[:HEADER_BYTES]), memoryview(data)[HEADER_BYTES:]
        if len(body) != header.shard_length:
            raise CorruptShard(f"{self._url}: shard {shard_name(segment, index)} has the wrong length")
        verify_blocks(header.checksums, 0, body, header.shard_length)
        return body


@contextmanager
def _as_brick_faults() -> Iterator[None]:
    """Report a failure of the object store, its credentials included, as a fault of the brick."""
    try:
        yield
    except (BrickFault, NoSpace, VolumeMismatch, FormatTooNew):
        raise
    except DwError as error:
        raise BrickFault(str(error)) from error
