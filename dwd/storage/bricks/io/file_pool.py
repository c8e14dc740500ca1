"""A pool of deleted shard files that are reused for new shards, to avoid block allocation.

For a new file, the file system must allocate blocks, and a thin-provisioned disk must allocate space, while syncs wait.
Overwriting an existing file only writes data, and also avoids discards.

- Only large files that consist of whole blocks and are not open anywhere are overwritten. A reader that opened a shard
  before its removal keeps seeing the old data, and if the brick is open twice, only one user gets each file.
- A file is renamed only after its new content is durable. A power failure before that leaves it in the pool, where it
  is never read.
- The pool uses a small fraction of the disk's free space. It is emptied when free space shrinks, and ten minutes after
  the last removal.

All methods are thread-safe and raise OSError.
"""

import fcntl
import os
import secrets
import signal
import stat
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final

from dwd.model.units import MIB
from dwd.placement.capacity import RESERVE_INODES_MAX
from dwd.system.host.devices import free_inodes
from dwd.system.host.direct_io import BLOCK_BYTES, DIRECT_BYTES_MIN, DirectIo
from dwd.system.host.durable_files import sync_directory

SPARE_BYTES_MAX: Final = 256 * MIB  # per brick; files removed beyond this are deleted
_FREE_SPACE_DIVISOR: Final = 256  # the pool uses at most 1/_FREE_SPACE_DIVISOR of the disk's free space
KEPT_S_MAX: Final = 600.0  # after the last removal
_DIRECTORY_MODE: Final = 0o700
_FILE_MODE: Final = 0o600


class ShardFilePool:
    """One brick's pool of spare files, in its own directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()  # protects the table; never held during I/O
        self._sizes: dict[Path, int] = {}
        self._kept_at = monotonic()
        for path in directory.iterdir() if directory.is_dir() else ():
            with suppress(FileNotFoundError):  # another process with the brick open may take them too
                self._put(path, path.lstat().st_size)

    @property
    def kept_bytes(self) -> int:
        """The total size of the pooled files in bytes."""
        with self._lock:
            return sum(self._sizes.values())

    def keep(self, path: Path) -> bool:
        """Move an unwanted file into the pool. Return False, leaving it in place, if it cannot be reused."""
        try:
            return self._keep(path)
        except OSError:  # out of inodes or quota, a different device, or a lost race; deletion may still work
            return False

    def _keep(self, path: Path) -> bool:
        found = path.lstat()
        size = found.st_size
        fits = size >= DIRECT_BYTES_MIN and size % BLOCK_BYTES == 0
        if not (fits and stat.S_ISREG(found.st_mode) and found.st_nlink == 1):
            return False
        if self.kept_bytes + size > self._limit_bytes(path.parent):
            return False
        self._directory.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
        # unique name: the same shard may be written and removed again
        kept = self._directory / f"{path.name}.{secrets.token_hex(8)}"
        path.rename(kept)
        self._put(kept, size)
        self._kept_at = monotonic()
        return True

    def write(self, path: Path, parts: Sequence[bytes | memoryview], staging: DirectIo) -> bool:
        """Create a file by overwriting a spare one. Its content and name are durable on return.

        Return False if no suitable spare file is available. A failure leaves neither file behind.
        """
        size = sum(map(len, parts))
        spare = self._take(size)
        if spare is None:
            return False
        try:
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _FILE_MODE))
        except OSError:
            self._put(spare, size)
            raise
        written = False  # the name is now reserved, even though nothing is written yet
        try:
            written = _overwrite(spare, path, parts, staging)
        finally:
            if not written:
                for leftover in (spare, path):
                    with suppress(OSError):
                        leftover.unlink()
        return written

    def fit(self) -> None:
        """Empty the pool if it exceeds its share of free space or nothing has been added for a while."""
        is_old = monotonic() - self._kept_at > KEPT_S_MAX
        if is_old or self.kept_bytes > self._limit_bytes(self._directory.parent):
            self.clear()

    def clear(self) -> bool:
        """Delete all pooled files, and return whether there were any."""
        with self._lock:
            paths, self._sizes = list(self._sizes), {}
        for path in paths:
            path.unlink(missing_ok=True)
        return bool(paths)

    def _limit_bytes(self, directory: Path) -> int:
        fs_stats = os.statvfs(directory)
        if (inodes := free_inodes(fs_stats)) is not None and inodes < 2 * RESERVE_INODES_MAX:
            return 0
        return min(SPARE_BYTES_MAX, (fs_stats.f_bavail * fs_stats.f_frsize + self.kept_bytes) // _FREE_SPACE_DIVISOR)

    def _put(self, path: Path, size: int) -> None:
        with self._lock:
            self._sizes[path] = size

    def _take(self, size: int) -> Path | None:
        with self._lock:
            path = next((path for path, found in self._sizes.items() if found == size), None)
            if path is not None:
                del self._sizes[path]
        return path


def _overwrite(spare: Path, path: Path, parts: Sequence[bytes | memoryview], staging: DirectIo) -> bool:
    """Durably overwrite a spare file and rename it. Return False if it is open elsewhere or is gone."""
    try:
        fd = os.open(spare, os.O_WRONLY | os.O_DIRECT | os.O_NOFOLLOW | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        if not (_is_open_exclusively(fd) and _is_only_name(fd, spare, sum(map(len, parts)))):
            return False
        staging.write(fd, parts)
        os.fdatasync(fd)
        spare.rename(path)  # rename while it is open, so that no other user of the brick can take it
        sync_directory(path.parent)
    except FileNotFoundError:
        return False
    finally:
        os.close(fd)
    return True


def _is_open_exclusively(fd: int) -> bool:
    """Return whether the file is open nowhere else, by taking a write lease (not always supported)."""
    try:
        # a concurrent open signals this process, and SIGIO would kill it
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return False
    fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def _is_only_name(fd: int, spare: Path, size: int) -> bool:
    """Return whether the file is still in the pool, has no other links, and has the expected size."""
    found = os.fstat(fd)
    return os.path.samestat(found, spare.lstat()) and found.st_nlink == 1 and found.st_size == size
