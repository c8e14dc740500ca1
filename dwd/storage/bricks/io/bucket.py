"""The `Brick` implementation for a prefix in an S3 bucket. A shard is one object, with the layout of a shard file."""

import re
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from typing import Final, TypeAlias, TypeVar

from dwd.codec.blocks import block_bytes, covering_blocks, verify_blocks
from dwd.codec.buffer_pool import Buffer
from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.model.bounded_map import BoundedMap
from dwd.model.buckets import OUTAGE_WAIT_S, parse_s3_url
from dwd.model.errors import (
    BrickFault,
    CorruptShard,
    DwError,
    FormatTooNew,
    NoSpace,
    ObjectArchived,
    ShardMissing,
    VolumeMismatch,
)
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.partition_ids import segment_partition
from dwd.model.units import KIB, round_up
from dwd.ports import BrickSpace
from dwd.storage.bricks.io.bucket_identity import TIMEOUT_S, check_superblock, read_superblock
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.storage.bricks.io.conditional_writes import create_unconditionally, missing_protection
from dwd.system.net.s3 import S3Bucket, S3Unavailable

_T = TypeVar("_T")

SHARDS: Final = "shards/"
QUARANTINE: Final = "strays/"
_NAME: Final = re.compile(r"([0-9a-f]{16})\.(0|[1-9][0-9]{0,2})")
_OBJECT_BYTES_MAX: Final = HEADER_BYTES + 2 * STORED_BYTES_MAX
_CAPACITY: Final = 1 << 50  # an object store reports no capacity
_DEVICE: Final = -2  # no local device has this number
_QUARANTINE_S: Final = 86_400
_QUARANTINED_MAX: Final = 100_000  # the period of further objects begins once these are gone
_HEADERS_MAX: Final = 2048  # 8 MiB of headers, for up to 16 GiB of data
_WITH_HEADER_BYTES_MAX: Final = 128 * KIB  # transferring this much more costs less than a second request
_BLOCK_BYTES_MAX: Final = block_bytes(STORED_BYTES_MAX)
_RETRY_S: Final = 3.0  # only reads and writes are repeated for longer: a late deletion could remove a newer object
_PAUSE_S: Final = 0.5
_CLIENT_S: Final = 10.0
_LISTINGS_MAX: Final = 128  # each takes a request, even if it is empty

Listed: TypeAlias = Callable[[], Collection[int] | None]  # the partitions whose shards a group lists; None: all


def shard_key(segment: SegmentId, index: int) -> str:
    """Return the key of a shard, relative to the brick's prefix."""
    directory = f"p{partition:04x}" if (partition := segment_partition(segment)) else f"{segment % 256:02x}"
    return f"{SHARDS}{directory}/{shard_name(segment, index)}"


def listed_prefixes(partitions: Collection[int] | None) -> list[str]:
    """Return key prefixes that cover some partitions, or all shards. Neighbors share one if there would be too many."""
    prefixes = {SHARDS} if partitions is None else {f"{SHARDS}p{partition:04x}" for partition in partitions}
    while len(prefixes) > _LISTINGS_MAX:
        prefixes = {prefix[:-1] for prefix in prefixes}
    return sorted(prefixes)


def shard_name(segment: SegmentId, index: int) -> str:
    """Return the last component of a shard's key."""
    return f"{segment:016x}.{index}"


def shard_of(key: str) -> tuple[SegmentId, ShardIndex] | None:
    """Return the shard that the last component of a key names, if any."""
    found = _NAME.fullmatch(key.rpartition("/")[2])
    return None if found is None else (SegmentId(int(found[1], 16)), ShardIndex(int(found[2])))


class BucketOpener:
    """The function with which a node opens its volume's bucket bricks. It blocks."""

    def __init__(self, volume: VolumeId, traffic: BucketTraffic, listed: Listed = lambda: None) -> None:
        self._listed = listed
        self._volume = volume
        self._traffic = traffic
        self._recent: tuple[str, float, S3Bucket] | None = None

    def __call__(self, url: str, brick: BrickId) -> "BucketBrick":
        """Open an existing brick. Raises BrickFault, VolumeMismatch, FormatTooNew."""
        with _as_brick_faults():
            opened = BucketBrick(self._client(url), url, self._volume, brick, self._traffic, self._listed)
        self._traffic.recovered()
        return opened

    def _client(self, url: str) -> S3Bucket:
        """Return a client. A new one rereads the credentials, but is too expensive for every probe of an outage."""
        if self._recent is None or self._recent[0] != url or time.monotonic() - self._recent[1] > _CLIENT_S:
            name = parse_s3_url(url)[0]
            client = S3Bucket(name, timeout_s=TIMEOUT_S, retry_s=_RETRY_S, on_request=self._traffic.count)
            self._recent = url, time.monotonic(), client
        return self._recent[2]


class BucketBrick:
    """An open bucket brick. See `dwd.ports.Brick` for the guarantees of its methods. It caches only shard headers."""

    def __init__(
        self, bucket: S3Bucket, url: str, volume: VolumeId, brick: BrickId, traffic: BucketTraffic, listed: Listed
    ) -> None:
        self._listed = listed
        self._bucket = bucket
        self._url = url
        self._prefix = parse_s3_url(url)[1]
        self._traffic = traffic
        self._superblock = check_superblock(url, read_superblock(bucket, url), volume, brick)
        self._pages: BoundedMap[tuple[SegmentId, ShardIndex], bytes] = BoundedMap(_HEADERS_MAX)  # headers
        self._lock = threading.Lock()
        self._quarantined: dict[str, float] = {}  # the monotonic time at which each key was first listed
        self.missing_protection: str | None = None  # None until the server has been probed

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

    def probe_protection(self) -> str:
        """Return `missing_protection`, probing the server the first time. Raises the errors of `S3Bucket`."""
        if self.missing_protection is None:
            self.missing_protection = missing_protection(self._bucket, self._url)
        return self.missing_protection

    def close(self) -> None:
        """Close the idle connections."""
        self._bucket.close()

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard. An existing object is never overwritten."""
        key, content = self._prefix + shard_key(segment, index), b"".join(image)
        is_new = self._with_retries("write", partial(self._create, key, content))
        # A repeated request finds the object of its first attempt.
        if not is_new and self._fetch(segment, index, 0, _OBJECT_BYTES_MAX) != content:
            raise BrickFault(f"{self._url}: shard {shard_name(segment, index)} already exists with other contents")
        self._remember(segment, index, content[:HEADER_BYTES])

    def _create(self, key: str, content: bytes) -> bool:
        if self.probe_protection():
            return create_unconditionally(self._bucket, key, content)
        return self._bucket.create(key, content)

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read and verify a range of a shard's body."""
        if not wait:
            return None
        if 0 <= offset <= _WITH_HEADER_BYTES_MAX and length >= 0:  # one request for the header and the range
            data = self._fetch(segment, index, 0, HEADER_BYTES + round_up(offset + length, _BLOCK_BYTES_MAX))
            header = self._header(segment, index, data[:HEADER_BYTES])
            return self._range(header, offset, length, lambda start, end: memoryview(data)[start:end])

        def fetch(start: int, end: int) -> Buffer:
            return self._fetch(segment, index, start, end - start) if end > start else b""

        if (page := self._pages.get((segment, index))) is not None:
            with suppress(CorruptShard):  # only the stored header can prove damage
                return self._range(decode_shard_header(page), offset, length, fetch)
        header = self._header(segment, index, self._fetch(segment, index, 0, HEADER_BYTES))
        return self._range(header, offset, length, fetch)

    def _range(self, header: ShardHeader, offset: int, length: int, fetch: Callable[[int, int], Buffer]) -> Buffer:
        """Return a verified range of a body. `fetch` returns a range of the object."""
        with self._annotate_corruption(header.segment, header.index):
            if not 0 <= offset <= offset + length <= header.shard_length:
                raise CorruptShard(f"requested bytes {offset} to {offset + length} are outside its body")
            start, end = covering_blocks(offset, length, header.shard_length)
            data = fetch(HEADER_BYTES + start, HEADER_BYTES + end)
            if len(data) != end - start:
                raise CorruptShard("it is truncated")
            verify_blocks(header.checksums, start, data, header.shard_length)
        return memoryview(data)[offset - start : offset - start + length]

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body."""
        found = self._body(segment, index)
        if len(found) != len(body):
            raise CorruptShard(f"{self._url}: shard {shard_name(segment, index)}: its body has {len(found)} bytes")
        body[:] = found

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Download and verify an entire shard."""
        self._body(segment, index)

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard."""
        key = self._prefix + shard_key(segment, index)
        with _as_brick_faults():
            self._bucket.delete([key])
        self._traffic.archived.discard(key)

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield every shard that this group may own."""
        listings = (self._bucket.list(self._prefix + prefix) for prefix in listed_prefixes(self._listed()))
        with _as_brick_faults():
            for s3_object in self._traffic.archived.observe(chain.from_iterable(listings)):
                if (shard := shard_of(s3_object.key)) is not None and s3_object.key == self._prefix + shard_key(*shard):
                    yield shard

    def quarantine(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a day."""
        with _as_brick_faults():
            self._bucket.move(self._prefix + shard_key(segment, index), self._quarantine_key(segment, index))
        return True

    def list_quarantined(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield the quarantined shards, and delete those that have expired."""
        earlier, self._quarantined, now = self._quarantined, {}, time.monotonic()
        with _as_brick_faults():
            for s3_object in self._bucket.list(self._prefix + QUARANTINE):
                if (shard := shard_of(s3_object.key)) is None or s3_object.key != self._quarantine_key(*shard):
                    continue
                if now - (since := earlier.get(s3_object.key, now)) > _QUARANTINE_S:
                    self._bucket.delete([s3_object.key])
                    continue
                if len(self._quarantined) < _QUARANTINED_MAX:
                    self._quarantined[s3_object.key] = since
                yield shard

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Restore a quarantined shard if its segment has this digest."""
        with _as_brick_faults():
            page = self._bucket.get(self._quarantine_key(segment, index), HEADER_BYTES)
            try:
                if page is None or decode_shard_header(page).digest != digest:
                    return False
            except CorruptShard:
                return False
            return self._bucket.move(self._quarantine_key(segment, index), self._prefix + shard_key(segment, index))

    def space(self) -> BrickSpace:
        """Return a nominal capacity."""
        return BrickSpace(_CAPACITY, _CAPACITY, _DEVICE)

    def _quarantine_key(self, segment: SegmentId, index: ShardIndex) -> str:
        return self._prefix + QUARANTINE + shard_name(segment, index)

    def _with_retries(self, activity: str, request: Callable[[], _T]) -> _T:
        """Repeat a request until it succeeds, or requests of its kind have been failing for OUTAGE_WAIT_S."""
        deadline = time.monotonic() + OUTAGE_WAIT_S
        with _as_brick_faults():
            while True:
                began = time.monotonic()
                try:
                    result = request()
                except ObjectArchived:
                    raise  # the server is available
                except DwError as error:
                    failure = self._traffic.failed(activity, str(error), began)
                    deadline = min(deadline, failure.first + OUTAGE_WAIT_S)
                    if not isinstance(error, S3Unavailable) or failure.last >= deadline:
                        raise
                    time.sleep(_PAUSE_S)
                else:
                    self._traffic.recovered(activity)
                    return result

    def _fetch(self, segment: SegmentId, index: ShardIndex, start: int, length: int) -> bytes:
        key = self._prefix + shard_key(segment, index)
        data = self._with_retries("read", partial(self._get, key, length, start))
        if data is None:
            raise ShardMissing(f"{self._url}: shard {shard_name(segment, index)} does not exist")
        return data

    def _get(self, key: str, length: int, start: int) -> bytes | None:
        try:
            data = self._bucket.get(key, length, start)
        except ObjectArchived:
            self._traffic.archived.add(key)
            raise
        self._traffic.archived.discard(key)
        return data

    def _header(self, segment: SegmentId, index: ShardIndex, page: bytes) -> ShardHeader:
        with self._annotate_corruption(segment, index):
            header = decode_shard_header(page)
            if (header.volume, header.segment, header.index) != (self._superblock.volume, segment, index):
                raise CorruptShard("its object holds another shard")
        self._remember(segment, index, page)
        return header

    def _remember(self, segment: SegmentId, index: ShardIndex, page: bytes) -> None:
        with self._lock:
            self._pages[segment, index] = page

    def _body(self, segment: SegmentId, index: ShardIndex) -> memoryview:
        data = self._fetch(segment, index, 0, _OBJECT_BYTES_MAX)
        header, body = self._header(segment, index, data[:HEADER_BYTES]), memoryview(data)[HEADER_BYTES:]
        with self._annotate_corruption(segment, index):
            if len(body) != header.shard_length:
                raise CorruptShard(f"its body has {len(body)} bytes instead of {header.shard_length}")
            verify_blocks(header.checksums, 0, body, header.shard_length)
        return body

    @contextmanager
    def _annotate_corruption(self, segment: SegmentId, index: ShardIndex) -> Iterator[None]:
        try:
            yield
        except CorruptShard as damage:
            raise CorruptShard(f"{self._url}: shard {shard_name(segment, index)}: {damage}") from damage


@contextmanager
def _as_brick_faults() -> Iterator[None]:
    """Report a failure of the object store, its credentials included, as a fault of the brick."""
    try:
        yield
    except (BrickFault, NoSpace, VolumeMismatch, FormatTooNew):
        raise
    except DwError as error:
        raise BrickFault(str(error)) from error
