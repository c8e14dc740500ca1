"""Support for brick tests: a brick's identity, sample shards and ways to corrupt them."""

import ctypes
import errno
import mmap
import os
import random
from pathlib import Path
from unittest import mock

from dwd.ec.segment_image import build_shards
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.storage.bricks.io.directory import BrickDirectory

VOLUME = VolumeId(b"v" * 16)
OTHER = VolumeId(b"w" * 16)
BRICK = BrickId(3)
SEGMENT = SegmentId(0x01_0000000123)
INDEX = ShardIndex(2)
LENGTH = 4 * (3 * BLOCK_BYTES + 640)  # each shard has three full blocks and a short one


def shards(segment: SegmentId = SEGMENT, length: int = LENGTH, volume: VolumeId = VOLUME) -> list[tuple[bytes, bytes]]:
    """Return the header page and body of each shard of a segment, with contents derived from its id."""
    buffer = bytearray(random.Random(segment).randbytes(length + 4096))
    return [
        (page, bytes(body)) for page, body in build_shards(volume, segment, Protection(4, 2), buffer, length).shards
    ]


def file_of(brick: BrickDirectory, segment: SegmentId = SEGMENT, index: ShardIndex = INDEX) -> Path:
    """Return the path of a shard's file."""
    return brick.path / "shards" / f"{segment % 256:02x}" / f"{segment:016x}.{index}"


def flip(path: Path, at: int) -> None:
    """Corrupt one byte of a file, bypassing the brick."""
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 0x20]))


def fill(brick: BrickDirectory, image: tuple[bytes, bytes]) -> None:
    """Write one shard under many names, more than a small disk can hold."""
    for number in range(2, 20):
        brick.write_shard(SegmentId(number), INDEX, image)


def open_descriptors() -> int:
    """Return the number of files that this process has open."""
    return len(os.listdir("/proc/self/fd"))


def uncached():
    """Return a context in which non-blocking reads miss.

    Evicting the pages is not enough: a miss starts read-ahead, and succeeds if that completes before the call returns.
    """
    preadv = os.preadv

    def miss(fd, buffers, offset, flags=0):
        if flags & os.RWF_NOWAIT:
            raise BlockingIOError(errno.EAGAIN, "not cached")
        return preadv(fd, buffers, offset, flags)

    return mock.patch.object(os, "preadv", miss)


def cached_pages(path: Path) -> int:
    """Return the number of a file's cached pages, using mincore because a read would cache them."""
    with path.open("rb") as file:
        length = os.fstat(file.fileno()).st_size
        with mmap.mmap(file.fileno(), length, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_WRITE) as mapped:
            view = (ctypes.c_char * length).from_buffer(mapped)
            pages = (ctypes.c_ubyte * -(-length // mmap.PAGESIZE))()
            status = ctypes.CDLL(None).mincore(ctypes.byref(view), ctypes.c_size_t(length), pages)
            del view
    assert status == 0
    return sum(page & 1 for page in pages)
