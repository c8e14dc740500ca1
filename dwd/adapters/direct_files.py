"""Write and read files around the kernel's page cache: for what is written once, or read, in large pieces.

Through the cache such bytes cost the kernel several times the work, and take the memory of what is read. The price is
that they are read from the disk when they are read. Rules: a disk takes only whole blocks from memory that begins at
one, so what does not lie so is gathered first, in memory that is used again. Any thread may call. These raise OSError.
"""

import ctypes
import errno
import os
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final

from dwd.codec.memory import STAGED, Scratches

DIRECT_BYTES_MIN: Final = 256 * 1024  # of a file: less is written in no time, and often read soon
BLOCK_BYTES: Final = 4096  # no disk has larger ones


def can_go_around(path: Path) -> bool:
    """Whether the file system of a file has a way around the page cache; nothing is written to find out."""
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    return True


class Staging:
    """The memory that files pass through."""

    def __init__(self) -> None:
        self._scratches = STAGED
        self._heads = Scratches()

    def write(self, fd: int, parts: Sequence[bytes | memoryview]) -> None:
        """Write all of an empty file that was opened with O_DIRECT."""
        head, body = parts[:-1], memoryview(parts[-1])
        length = sum(map(len, parts))
        if length - len(body) == BLOCK_BYTES and _lies_in_blocks(body):
            page = self._heads.take(BLOCK_BYTES)
            _gather(page, head)
            _write_blocks(fd, page, body)
            self._heads.give_back(page)
            return
        end = length + -length % BLOCK_BYTES
        scratch = self._scratches.take(end)
        _gather(scratch[:end], parts)
        _write_blocks(fd, scratch[:end])
        self._scratches.give_back(scratch)
        if end > length:
            os.ftruncate(fd, length)

    def read(self, path: Path, offset: int, length: int) -> memoryview:
        """Bytes of a file from the start of a block on; fewer where it ends, or where the disk stopped short."""
        view = self._scratches.lend(length + -length % BLOCK_BYTES)
        return view[: min(length, _fill_directly(path, [view], offset))]

    def fill(self, path: Path, blocks: memoryview) -> tuple[bytes, int]:
        """A file's first block, and how much of aligned memory is filled with those behind it; none of a short file."""
        page = self._heads.take(BLOCK_BYTES)
        count = _fill_directly(path, [page, blocks], 0)
        found = (bytes(page), count - BLOCK_BYTES) if count >= BLOCK_BYTES else (b"", 0)
        self._heads.give_back(page)
        return found


def _gather(view: memoryview, parts: Sequence[bytes | memoryview]) -> None:
    at = 0
    for part in parts:
        view[at : at + len(part)] = part
        at += len(part)
    view[at:] = bytes(len(view) - at)


def _lies_in_blocks(view: memoryview) -> bool:
    return len(view) > 0 and len(view) % BLOCK_BYTES == 0 and not view.readonly and is_aligned(view)


def _write_blocks(fd: int, *views: memoryview) -> None:
    *starts, end = accumulate(map(len, views), initial=0)
    done = 0
    while done < end:
        rests = [view[max(0, done - start) :] for view, start in zip(views, starts, strict=True)]
        count = os.pwritev(fd, [rest for rest in rests if rest], done)
        done += count - count % BLOCK_BYTES
        if count < BLOCK_BYTES:
            raise OSError(f"a disk took {count} bytes of a block")


def _fill_directly(path: Path, parts: Sequence[memoryview], offset: int) -> int:
    """Fill parts that are whole blocks of aligned memory, from the start of a block; how many bytes there were."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECT | os.O_CLOEXEC)
    try:
        return os.preadv(fd, parts, offset)
    finally:
        os.close(fd)


def is_aligned(view: memoryview) -> bool:
    """Whether writable memory begins at a block."""
    return ctypes.addressof(ctypes.c_char.from_buffer(view)) % BLOCK_BYTES == 0
