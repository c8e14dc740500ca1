"""Shards that no record names, kept aside for a grace: the records may be the wrong ones.

Whoever puts back an old copy of the metadata makes strays of all that was stored since. With the right copy they are
named again, and come back. Rules: a file's time of modification says when it was put aside. Nothing is kept on a disk
that runs short of room. Any thread may call. These raise OSError.
"""

import os
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

from dwd.adapters.durable_files import make_directories, read_beginning, sync_directory
from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.model.errors import CorruptShard, FormatTooNew
from dwd.placement.capacity import reserve_bytes

GRACE_S: Final = 86_400.0  # a person has to notice that files are missing
_KEPT_MAX: Final = 100_000  # of one brick; more are deleted at once
_EXPIRED_AT_ONCE: Final = 256  # by one look at a brick, which must stay short
_RESERVES: Final = 2  # a disk that has less free than so many is short: strays must not make a volume full


class KeptStrays:
    """Those of one brick, in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        found: list[tuple[float, str]] = []
        for path in folder.iterdir() if folder.is_dir() else ():
            with suppress(FileNotFoundError):  # whoever else has the brick open deletes them, too
                found.append((path.lstat().st_mtime, path.name))
        self._kept = deque(sorted(found))  # since when, and its name; the oldest first

    def keep(self, path: Path) -> bool:
        """Take a file out of its folder. False: it cannot be kept, and stays where it is."""
        try:
            if len(self._kept) >= _KEPT_MAX or self._is_short() or path.is_symlink() or not path.is_file():
                return False
            make_directories(self._folder)
            os.utime(path)
            path.rename(self._folder / path.name)
        except OSError:  # deleting may work, or will say what is wrong
            return False
        self._kept.append((time.time(), path.name))
        return True

    def expire(self) -> None:
        """Delete some whose grace is over, or any if the disk is short."""
        is_short = bool(self._kept) and self._is_short()
        with suppress(IndexError):  # none is left
            for _ in range(_EXPIRED_AT_ONCE):
                if not is_short and time.time() < self._kept[0][0] + GRACE_S:
                    return
                with suppress(FileNotFoundError, IsADirectoryError):
                    (self._folder / self._kept.popleft()[1]).unlink()

    def names(self) -> list[str]:
        """Of the files that are kept, and of some that were."""
        return [name for _, name in self._kept.copy()]

    def give_back(self, path: Path, digest: bytes) -> bool:
        """Put a file where it was, durably, if it is kept and is of the segment with this digest.

        Old metadata give out the ids of segments a second time: the name alone does not say what a shard is.
        """
        header = self._header_of(path.name)
        if header is None or header.digest != digest:
            return False
        (self._folder / path.name).rename(path)
        sync_directory(path.parent)
        return True

    def _header_of(self, name: str) -> ShardHeader | None:
        try:
            return decode_shard_header(read_beginning(self._folder / name, HEADER_BYTES))
        except (FileNotFoundError, IsADirectoryError, CorruptShard, FormatTooNew):
            return None

    def _is_short(self) -> bool:
        room = os.statvfs(self._folder.parent)
        return room.f_bavail * room.f_frsize < _RESERVES * reserve_bytes(room.f_blocks * room.f_frsize)
