"""Quarantine for unreferenced shards, which are kept for a grace period in case the metadata is wrong.

Restoring an old copy of the metadata leaves every shard stored since then unreferenced. Once the correct copy is back,
those shards are referenced again and are restored.

The grace period is measured on the monotonic clock, and begins again when the brick is opened. Nothing is kept on a
disk that is short of space. All methods are thread-safe and raise OSError.
"""

import os
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.model.errors import CorruptShard, FormatTooNew
from dwd.placement.capacity import reserve_bytes
from dwd.storage.bricks.io.free_space import device_space
from dwd.system.host.durable_files import make_directories, read_beginning, sync_directory

GRACE_S: Final = 86_400.0  # long enough for someone to notice that files are missing
_KEPT_MAX: Final = 100_000  # per brick; further shards are deleted immediately
_EXPIRE_BATCH: Final = 256  # deletions per brick probe, which must stay short
_RESERVES: Final = 2  # a disk with less free space than this many reserves is short; quarantine must not fill a volume


class QuarantineDirectory:
    """One brick's quarantine directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        found: list[tuple[float, str]] = []
        for path in directory.iterdir() if directory.is_dir() else ():
            with suppress(FileNotFoundError):  # another process with the brick open may delete them too
                found.append((path.lstat().st_mtime, path.name))
        self._kept = deque((time.monotonic(), name) for _, name in sorted(found))  # oldest first

    def keep(self, path: Path) -> bool:
        """Move a file into quarantine. Return False, leaving it in place, if it cannot be kept."""
        try:
            if len(self._kept) >= _KEPT_MAX or self._is_low_on_space() or path.is_symlink() or not path.is_file():
                return False
            make_directories(self._directory)
            os.utime(path)
            path.rename(self._directory / path.name)
        except OSError:  # the caller's deletion may succeed, or will report the error
            return False
        self._kept.append((time.monotonic(), path.name))
        return True

    def expire(self) -> None:
        """Delete a batch of expired files, or of the oldest files if the disk is short of space."""
        is_low_on_space = bool(self._kept) and self._is_low_on_space()
        with suppress(IndexError):  # none is left
            for _ in range(_EXPIRE_BATCH):
                if not is_low_on_space and time.monotonic() < self._kept[0][0] + GRACE_S:
                    return
                with suppress(FileNotFoundError, IsADirectoryError):
                    (self._directory / self._kept.popleft()[1]).unlink()

    def names(self) -> list[str]:
        """Return the names of the quarantined files. Some may have been removed since."""
        return [name for _, name in self._kept.copy()]

    def give_back(self, path: Path, digest: bytes) -> bool:
        """Durably restore a quarantined shard if it belongs to the segment with this digest.

        Return whether it was restored. The name alone does not identify a shard, because outdated metadata allocates
        the same segment IDs again.
        """
        header = self._header_of(path.name)
        if header is None or header.digest != digest:
            return False
        (self._directory / path.name).rename(path)
        sync_directory(path.parent)
        return True

    def _header_of(self, name: str) -> ShardHeader | None:
        try:
            return decode_shard_header(read_beginning(self._directory / name, HEADER_BYTES))
        except (FileNotFoundError, IsADirectoryError, CorruptShard, FormatTooNew):
            return None

    def _is_low_on_space(self) -> bool:
        space = device_space(self._directory.parent)
        return space.free < _RESERVES * reserve_bytes(space.total)
