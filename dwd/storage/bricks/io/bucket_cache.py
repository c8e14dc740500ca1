"""The cache of bucket data on the local disk.

A segment is one sparse file, named by its id and the digest of its contents. The file starts with a table of block
checksums, each seeded with that name and the block's number. A block that is absent, torn, damaged or in the wrong
place fails its checksum and is a miss, so nothing is ever flushed.
"""

import logging
import os
import re
import struct
import threading
from collections import OrderedDict
from contextlib import suppress
from pathlib import Path
from typing import Final

import xxhash

from dwd.codec.buffer_pool import Buffer
from dwd.codec.stored_names import cache_file_name, cache_seed
from dwd.model.buckets import CACHE_BLOCK_BYTES
from dwd.model.segment import Segment
from dwd.model.units import GIB, KIB, MIB

_log: Final = logging.getLogger("dwd.bricks")
_TABLE_BYTES: Final = 4 * KIB
_FILES_MAX: Final = 100_000  # bounds the index in memory
_FREE_BYTES: Final = (256 * MIB, 4 * GIB)  # the cache leaves a tenth of its file system free, within these bounds
_NAME: Final = re.compile(r"[0-9a-f]{16}-[0-9a-f]*")


class DiskCache:
    """A bounded cache that evicts the least recently used segment. Its methods block, and never raise OSError."""

    def __init__(self, directory: Path, limit: int) -> None:
        self._directory = directory
        self.limit = limit
        self.size = 0  # bytes on disk
        self._lock = threading.Lock()  # for changes to the directory
        self._files: OrderedDict[str, int] = OrderedDict()  # sizes, least recently used first
        self._is_loaded = False
        self._has_failed = False

    def may_have(self, segment: Segment) -> bool:
        """Return whether a part of a segment may be cached, and count that as a use. This does not block."""
        try:
            self._files.move_to_end(cache_file_name(segment))
        except KeyError:
            return bool(self.limit) and not self._is_loaded
        return True

    def get(self, segment: Segment, start: int, end: int) -> bytes | None:
        """Return a range of whole blocks if all of them are present and intact."""
        name = cache_file_name(segment)
        if not self.limit or (self._is_loaded and name not in self._files):
            return None
        try:
            with (self._directory / name).open("rb", buffering=0) as file:
                blocks = -((start - end) // CACHE_BLOCK_BYTES)
                table = os.pread(file.fileno(), 8 * blocks, _table_offset(start))
                if bytes(8) in table:
                    return None
                data = os.pread(file.fileno(), end - start, _TABLE_BYTES + start)
        except OSError:
            return None
        if len(data) != end - start or table != _checksums(name, start, data):
            return None
        with suppress(KeyError):
            self._files.move_to_end(name)
        return data

    def put(self, segment: Segment, start: int, data: Buffer) -> None:
        """Store a range of whole blocks, if there is space."""
        if len(data) + 2 * _TABLE_BYTES > self.limit:
            return
        name = cache_file_name(segment)
        table = _checksums(name, start, data)
        with self._lock:
            try:
                self._directory.mkdir(mode=0o700, exist_ok=True)
                if self._free_space(len(data) + 2 * _TABLE_BYTES):
                    self._write(name, start, table, data)
            except OSError as error:
                self._report(error)

    def trim(self) -> None:
        """Evict what exceeds the limit, or occupies space that the file system needs."""
        with self._lock:
            try:
                if self._directory.exists():
                    self._free_space(0)
                self._is_loaded = True
            except OSError as error:
                self._report(error)

    def _write(self, name: str, start: int, table: bytes, data: Buffer) -> None:
        file = os.open(self._directory / name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            os.pwrite(file, data, _TABLE_BYTES + start)
            os.pwrite(file, table, _table_offset(start))
        finally:
            try:
                self._account(name, os.fstat(file))
            finally:
                os.close(file)

    def _account(self, name: str, status: os.stat_result) -> None:
        size = status.st_blocks * 512
        self.size += size - self._files.get(name, 0)
        self._files[name] = size
        self._files.move_to_end(name)

    def _free_space(self, needed_bytes: int) -> bool:
        if not self._is_loaded:
            found = [(path.lstat(), path.name) for path in self._directory.iterdir() if _NAME.fullmatch(path.name)]
            for status, name in sorted(found, key=lambda entry: entry[0].st_mtime_ns):
                self._account(name, status)
            self._is_loaded = True
        disk = os.statvfs(self._directory)
        kept_free = min(max(disk.f_blocks * disk.f_frsize // 10, _FREE_BYTES[0]), _FREE_BYTES[1])
        allowed = min(self.limit, self.size + disk.f_bavail * disk.f_frsize - kept_free) - needed_bytes
        while self._files and (self.size > allowed or len(self._files) >= _FILES_MAX):
            name, size = self._files.popitem(last=False)
            self.size -= size
            (self._directory / name).unlink(missing_ok=True)
        return self.size <= allowed

    def _report(self, error: OSError) -> None:
        if not self._has_failed:
            self._has_failed = True
            _log.warning("cannot update the cache in %s (%s); reads use the bucket", self._directory, error.strerror)


def _table_offset(start: int) -> int:
    return 8 * (start // CACHE_BLOCK_BYTES)


def _checksums(name: str, start: int, data: Buffer) -> bytes:
    view, seed = memoryview(data), cache_seed(name)
    offsets = range(0, len(view), CACHE_BLOCK_BYTES)
    sums = [xxhash.xxh3_64_intdigest(view[at : at + CACHE_BLOCK_BYTES], seed ^ (start + at)) for at in offsets]
    return struct.pack(f"<{len(sums)}Q", *sums)
