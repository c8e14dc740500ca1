"""Directory-backed brick: one file per shard, at shards/XX/SEGMENT.INDEX.

A shard file holds a header page followed by the body. It is written once and never overwrites an existing shard. It is
complete only if its header and checksums verify; every read checks this for the blocks that it touches. All methods are
thread-safe.
"""

import errno
import os
import re
import shutil
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from dwd.codec.blocks import covering_blocks, verify_blocks
from dwd.codec.buffer_pool import Buffer
from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.codec.stored_names import shard_file_name
from dwd.codec.superblock import Superblock
from dwd.model.errors import BrickFault, CorruptShard, FormatTooNew
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import BLOCK_BYTES, STORED_BYTES_MAX
from dwd.model.units import round_up
from dwd.ports import BrickSpace, DiskTraffic, OnDisk, ShardFiles
from dwd.storage.bricks.io.faults import NO_SPACE, brick_errors, read_error
from dwd.storage.bricks.io.file_pool import ShardFilePool
from dwd.storage.bricks.io.free_space import device_space
from dwd.storage.bricks.io.identity import (
    SHARD_DIRECTORIES,
    SHARDS,
    SUPERBLOCK,
    check_brick,
    make_brick,
    probe_brick,
    shard_directory,
)
from dwd.storage.bricks.io.quarantine import QuarantineDirectory
from dwd.storage.bricks.io.shard_files import OpenShard, OpenShards, OpenShardsStatistics
from dwd.storage.bricks.io.shard_prefetch import ShardPrefetcher
from dwd.system.host.cached_open import open_cached
from dwd.system.host.devices import transferred_bytes
from dwd.system.host.direct_io import BLOCK_BYTES as DIRECT_BLOCK_BYTES
from dwd.system.host.direct_io import DIRECT_BYTES_MIN, DirectIo, is_aligned, supports_direct_io
from dwd.system.host.durable_files import create_file

_SPARE: Final = "spare"
_QUARANTINE: Final = "strays"
_OWN_LINKS: Final = 2  # a directory's link count, not counting one per subdirectory
_SHARD_NAME: Final = re.compile(r"([0-9a-f]{16})\.(0|[1-9][0-9]?)")
_VERIFY_BYTES: Final = 16 * BLOCK_BYTES  # bytes per read
# EOPNOTSUPP: the file system does not support RWF_NOWAIT
_WOULD_BLOCK: Final = frozenset({errno.EAGAIN, errno.EOPNOTSUPP})


def create_brick(path: Path, volume: VolumeId, brick: BrickId) -> "BrickDirectory":
    """Create a brick in a missing or empty directory and open it. Raises as make_brick and open_brick do."""
    make_brick(path, volume, brick)
    return open_brick(path, volume, brick)


def open_brick(path: Path, volume: VolumeId, brick: BrickId) -> "BrickDirectory":
    """Open an existing brick.

    Raises:
        VolumeMismatch: the directory holds a different brick.
        BrickFault: the brick is missing, damaged or read-only.
        FormatTooNew: the brick was created by a newer version.
    """
    return BrickDirectory(path, check_brick(path, volume, brick))


class BrickDirectory(ShardFiles, OnDisk):
    """The `Brick` implementation for a local directory, created by create_brick and open_brick."""

    def __init__(self, path: Path, superblock: Superblock) -> None:
        self._path = path
        self._superblock = superblock
        self._open_shards = OpenShards()
        self._transferred = 0  # bytes; an update that a concurrent one overwrites does no harm
        self._prefetcher = ShardPrefetcher(self._open_shards)
        self._shards = os.path.join(path, SHARDS)  # a str: building a Path takes longer than opening the file
        with brick_errors(path, "access its directory"):
            self._directory = _directory_id(path)
            self._staging = DirectIo() if supports_direct_io(path / SUPERBLOCK) else None
            self._spares = ShardFilePool(path / _SPARE)
            self._quarantine = QuarantineDirectory(path / _QUARANTINE)

    @property
    def id(self) -> BrickId:
        """The brick ID from the superblock."""
        return self._superblock.brick

    @property
    def path(self) -> Path:
        """The brick's directory."""
        return self._path

    @property
    def superblock(self) -> Superblock:
        """The brick's superblock."""
        return self._superblock

    @property
    def uuid(self) -> bytes:
        """The UUID that distinguishes this directory from any other that has had the same brick ID."""
        return self._superblock.uuid

    def probe(self) -> None:
        """Check that the directory still exists and still holds this brick. Read-only. Blocks.

        Raises:
            BrickFault: the directory is missing or unreadable.
            VolumeMismatch: the directory now holds a different brick.
        """
        probe_brick(self._path, self._superblock)
        with brick_errors(self._path, "read its shard directories"):
            found = _directory_id(self._path)
            shards = _count_directories(self._path / SHARDS)
        if found != self._directory:
            raise BrickFault(f"brick {self._path}: the directory was replaced; its contents must be rechecked")
        if shards < SHARD_DIRECTORIES:
            raise BrickFault(f"brick {self._path}: {SHARD_DIRECTORIES - shards} of its shard directories are missing")

    def close(self) -> None:
        """Close the cached file descriptors. Later reads reopen the files."""
        self._open_shards.close()

    def statistics(self) -> OpenShardsStatistics:
        """Return a snapshot of the descriptor cache's statistics."""
        return self._open_shards.statistics()

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body). The file and its name are durable on return. Blocks.

        A failed write leaves nothing behind. A damaged shard must be removed before it is rewritten.

        Raises:
            NoSpace: the device is full.
            BrickFault: any other failure, including that the shard already exists.
        """
        path = self._file(segment, index)
        self._transferred += sum(map(len, image))
        with brick_errors(self._path, f"write shard {segment:016x}.{index}"):
            try:
                self._create(path, image)
            except OSError as error:
                if error.errno not in NO_SPACE or not self._spares.clear():
                    raise
                self._create(path, image)

    def _create(self, path: Path, image: Sequence[bytes | memoryview]) -> None:
        if sum(map(len, image)) < DIRECT_BYTES_MIN or not self._create_directly(path, image):
            create_file(path, image)

    def _create_directly(self, path: Path, image: Sequence[bytes | memoryview]) -> bool:
        """Write with direct I/O. Return False if the file system does not support it."""
        if self._staging is None:
            return False
        try:
            if not self._spares.write(path, image, self._staging):
                create_file(path, image, self._staging)
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL: the device needs a larger alignment than is supported
                raise
            self._staging = None
            return False
        return True

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read bytes [offset, offset+length) of a shard's body, verifying each block's checksum.

        With wait=False, never block on the disk, and return None if the data is not in memory.

        Raises:
            CorruptShard: a checksum, the header or the length is wrong, or the file holds a different shard.
            ShardMissing: the shard file does not exist.
            BrickFault: the disk failed.
            FormatTooNew: the shard was written by a newer version.
        """
        key = (segment, index)
        try:
            shard = self._open_shards.borrow(key, lambda: self._open_shard(segment, index, offset, length, wait=wait))
            if shard is None:
                return None
            try:
                return self._read_verified(shard, offset, length, wait=wait)
            finally:
                self._open_shards.give_back(shard)
        except OSError as error:
            raise read_error(self._path, f"read shard {segment:016x}.{index}", error) from error
        except (CorruptShard, FormatTooNew) as error:
            self._open_shards.drop(key)  # repair replaces the shard with a new file
            raise self._with_location(segment, index, error) from error

    def _read_verified(self, shard: OpenShard, offset: int, length: int, *, wait: bool) -> Buffer | None:
        body_length = shard.length
        if not 0 <= offset <= offset + length <= body_length:
            raise CorruptShard(f"requested bytes {offset} to {offset + length} are outside the {body_length}-byte body")
        start, end = covering_blocks(offset, length, body_length)
        data = self._read_blocks(shard, HEADER_BYTES + start, end - start, wait=wait)
        if data is None:
            return None
        self._transferred += end - start
        verify_blocks(shard.checksums, start, data, body_length)
        if (start, end - start) == (offset, length):
            return data
        return memoryview(data)[offset - start : offset - start + length]

    def _read_blocks(self, shard: OpenShard, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read whole blocks, using direct I/O for the first sequential pass over a shard.

        The mount's kernel already caches that data. Repeated reads go through the page cache.
        """
        staging = self._staging
        if staging is not None and _is_first_stream(shard, length):
            return self._stream(staging, shard, offset, length) if wait else None
        data = _read(shard.fd, offset, length) if wait else _read_cached(shard.fd, offset, length)
        if wait or data is None:
            self._prefetcher.missed(shard, offset)
        return data

    def _stream(self, staging: DirectIo, shard: OpenShard, offset: int, length: int) -> Buffer:
        """Read with direct I/O, falling back to the open descriptor on failure.

        The fallback either reports the real error or succeeds because the file was only unlinked.
        """
        shard.streamed += length
        with suppress(OSError):
            data = staging.read(self._file(*shard.key), offset, length)
            if len(data) == length:
                return data
        return _read(shard.fd, offset, length)

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body into a buffer of exactly that length. Blocks.

        Intended for scans over many shards: it does not evict cached descriptors. Raises as read() does.
        """
        with self._opened(segment, index, "read") as fd:
            self._transferred += len(body)
            page, filled = self._fill_directly(segment, index, body)
            header = self._decode_header(page or _read(fd, 0, HEADER_BYTES), fd, segment, index)
            if header.shard_length != len(body):
                raise CorruptShard(f"its body has {header.shard_length} bytes instead of {len(body)}")
            _fill(fd, HEADER_BYTES + filled, body[filled:])
            verify_blocks(header.checksums, 0, body, header.shard_length)

    def _fill_directly(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> tuple[bytes, int]:
        """Read with direct I/O; return the header page and the body bytes filled (none if unsupported)."""
        blocks = len(body) - len(body) % DIRECT_BLOCK_BYTES
        staging = self._staging
        if staging is None or blocks < DIRECT_BYTES_MIN or not is_aligned(body):
            return b"", 0
        try:
            return staging.fill(self._file(segment, index), body[:blocks])
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._staging = None
            return b"", 0

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Read an entire shard and verify its header and every block. Blocks. Raises as read() does."""
        with self._opened(segment, index, "verify") as fd:
            self._verify(fd, segment, index)

    @contextmanager
    def _opened(self, segment: SegmentId, index: ShardIndex, purpose: str) -> Iterator[int]:
        """Open a shard with a private descriptor, and add the shard's location to any error."""
        try:
            fd = os.open(self._file(segment, index), os.O_RDONLY | os.O_CLOEXEC)
            try:
                yield fd
            finally:
                os.close(fd)
        except OSError as error:
            self._open_shards.drop((segment, index))  # otherwise a deleted file would stay readable until restart
            raise read_error(self._path, f"{purpose} shard {segment:016x}.{index}", error) from error
        except (CorruptShard, FormatTooNew) as error:
            raise self._with_location(segment, index, error) from error

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard. A missing shard is not an error. Blocks.

        The deletion is not synced. If a power failure undoes it, garbage collection finds the shard again through
        list_shards.
        """
        path = self._file(segment, index)
        with brick_errors(self._path, f"remove shard {segment:016x}.{index}"):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)  # a directory created here by mistake must not block rewriting the shard
            elif self._staging is None or not self._spares.keep(path):
                path.unlink(missing_ok=True)
        self._open_shards.drop((segment, index))

    def remove_shards(self, shards: Sequence[tuple[SegmentId, ShardIndex]]) -> None:
        """Implement `OnDisk`."""
        for segment, index in shards:
            self.remove_shard(segment, index)

    def traffic(self) -> DiskTraffic:
        """Implement `OnDisk`. The device's counters include the reads of mounts and the work of other processes."""
        device = self._directory[0]
        total = transferred_bytes(device)
        return DiskTraffic(self._transferred, 0) if total is None else DiskTraffic(total, device)

    def quarantine(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a grace period, or delete it if space is short. Blocks. Raises BrickFault."""
        if not self._quarantine.keep(self._file(segment, index)):
            self.remove_shard(segment, index)
        self._open_shards.drop((segment, index))
        return True

    def list_quarantined(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List the quarantined shards without disk I/O. Some may have been removed since."""
        named = filter(None, map(_SHARD_NAME.fullmatch, self._quarantine.names()))
        return ((SegmentId(int(match[1], 16)), ShardIndex(int(match[2]))) for match in named)

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Restore a quarantined shard if it belongs to the segment with this digest.

        Return whether it was restored. Blocks. Raises BrickFault.
        """
        with brick_errors(self._path, f"restore quarantined shard {segment:016x}.{index}"):
            is_restored = self._quarantine.give_back(self._file(segment, index), digest)
        self._open_shards.drop((segment, index))
        return is_restored

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List all shards in arbitrary order, skipping other files. Blocks."""
        return self.list_shards_from(0)

    def list_shards_from(self, directory: int) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Implement `OnDisk`."""
        for number in range(max(0, directory), SHARD_DIRECTORIES):
            with brick_errors(self._path, "list its shards"):
                names = os.listdir(f"{self._shards}/{shard_directory(number)}")
            for name in names:
                match = _SHARD_NAME.fullmatch(name)
                if match is not None and int(match[1], 16) % 256 == number:
                    yield SegmentId(int(match[1], 16)), ShardIndex(int(match[2]))

    def space(self) -> BrickSpace:
        """Return the device's capacity and free space. Raises BrickFault.

        Spare and quarantined files are first deleted if they have expired or the device is short of space.
        """
        with brick_errors(self._path, "query its free space"):
            self._spares.fit()
            self._quarantine.expire()
            return device_space(self._path, self._spares.kept_bytes)

    @property
    def shards_directory(self) -> str:
        """Implement `ShardFiles`."""
        return self._shards

    def _file(self, segment: SegmentId, index: ShardIndex) -> Path:
        return Path(self._shards, shard_file_name(segment, index))

    def _with_location(self, segment: SegmentId, index: ShardIndex, error: CorruptShard | FormatTooNew) -> Exception:
        return type(error)(f"brick {self.id} ({self._path}), shard {segment:016x}.{index}: {error}")

    def _open_shard(
        self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool
    ) -> OpenShard | None:
        """Open a shard for a read of the given range."""
        path = f"{self._shards}/{shard_file_name(segment, index)}"
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if wait else open_cached(path)
        if fd is None:
            return None
        shard = None
        try:
            page: Buffer | None = _read_cached(fd, 0, HEADER_BYTES)
            if page is None:
                _start_reading(fd, offset, length)
                page = _read(fd, 0, HEADER_BYTES) if wait else None
            if page is not None:
                header = self._decode_header(bytes(page), fd, segment, index)
                shard = OpenShard(fd, (segment, index), header.shard_length, array("Q", header.checksums))
            return shard
        finally:
            if shard is None:
                os.close(fd)

    def _verify(self, fd: int, segment: SegmentId, index: ShardIndex) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # cached pages say nothing about the state of the disk
        header = self._decode_header(_read(fd, 0, HEADER_BYTES), fd, segment, index)
        self._transferred += header.shard_length
        for start in range(0, header.shard_length, _VERIFY_BYTES):
            length = min(_VERIFY_BYTES, header.shard_length - start)
            verify_blocks(header.checksums, start, _read(fd, HEADER_BYTES + start, length), header.shard_length)

    def _decode_header(self, page: bytes, fd: int, segment: SegmentId, index: ShardIndex) -> ShardHeader:
        header = decode_shard_header(page)
        if (header.volume, header.segment, header.index) != (self._superblock.volume, segment, index):
            raise CorruptShard(
                f"the file holds shard {header.segment:016x}.{header.index} of volume {header.volume.hex()}"
            )
        size = os.fstat(fd).st_size
        if size != HEADER_BYTES + header.shard_length:
            raise CorruptShard(f"the file has {size} bytes instead of {HEADER_BYTES + header.shard_length}")
        return header


def _is_first_stream(shard: OpenShard, length: int) -> bool:
    """Return whether a read is large and its shard has been neither fully streamed nor prefetched."""
    return length >= DIRECT_BYTES_MIN and shard.streamed < shard.length and not shard.is_prefetched


def _start_reading(fd: int, offset: int, length: int) -> None:
    """Start the disk I/O for a small range of the body, so that it overlaps with that for the header."""
    if 0 <= offset < STORED_BYTES_MAX and 0 < length < DIRECT_BYTES_MIN:
        start = offset - offset % BLOCK_BYTES
        _read_cached(fd, HEADER_BYTES + start, round_up(offset + length, BLOCK_BYTES) - start)


def _read(fd: int, offset: int, length: int) -> bytes:
    """Read exactly `length` bytes. A short read is retried to distinguish a bad sector from end of file.

    Raises:
        CorruptShard: the file is too short.
    """
    data = os.pread(fd, length, offset)
    while len(data) < length:
        more = os.pread(fd, length - len(data), offset + len(data))
        if not more:
            raise CorruptShard(f"the file ends at byte {offset + len(data)}, before byte {offset + length}")
        data += more
    return data


def _fill(fd: int, offset: int, buffer: memoryview) -> None:
    """Fill the whole buffer. Raises as _read does."""
    done = 0
    while done < len(buffer):
        count = os.preadv(fd, [buffer[done:]], offset + done)
        if not count:
            raise CorruptShard(f"the file ends at byte {offset + done}, before byte {offset + len(buffer)}")
        done += count


def _read_cached(fd: int, offset: int, length: int) -> bytearray | None:
    """Read exactly `length` bytes, or return None if any of them are not in the page cache."""
    buffer = bytearray(length)
    try:
        count = os.preadv(fd, [buffer], offset, os.RWF_NOWAIT)
    except OSError as error:
        if error.errno in _WOULD_BLOCK:
            return None
        raise
    return buffer if count == length else None


def _count_directories(shards: Path) -> int:
    """Count the shard directories, by link count where possible: a listing releases the GIL per entry."""
    with os.scandir(shards):  # check that it can still be opened
        if shards.stat().st_nlink == _OWN_LINKS + SHARD_DIRECTORIES:
            return SHARD_DIRECTORIES
    return len(os.listdir(shards))


def _directory_id(path: Path) -> tuple[int, int]:
    """Return the device and inode numbers, which distinguish a directory from a copy put in its place."""
    found = path.stat()
    return found.st_dev, found.st_ino
