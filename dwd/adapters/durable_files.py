"""Files that survive a power cut: written, synced, and their names synced too. These raise OSError.

What reads them back does not trust their length: a damaged directory can claim any.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from dwd.adapters.direct_files import Staging
from dwd.model.units import MIB

_FILE_MODE: Final = 0o600
_DIRECTORY_MODE: Final = 0o700
_SMALL_BYTES: Final = 16 * MIB  # many times what an identity, a certificate or the like has


def create_file(path: Path, parts: Sequence[bytes | memoryview], staging: Staging | None = None) -> None:
    """Write a new file under its final name; it and its name are durable when this returns.

    With `staging`, around the page cache. A failure leaves no file behind, unless the machine stops: what reads it
    must be able to tell.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
    fd = os.open(path, flags if staging is None else flags | os.O_DIRECT, _FILE_MODE)
    try:
        try:
            if staging is None:
                _write_all(fd, parts)
            else:
                staging.write(fd, parts)
            os.fdatasync(fd)
        finally:
            os.close(fd)
        sync_directory(path.parent)
    except OSError:
        with suppress(OSError):
            path.unlink()
        raise


def replace_file(path: Path, content: bytes) -> None:
    """Make `content` what a file holds: after a power cut it holds that, or what it held before."""
    new = path.with_name(path.name + ".new")
    new.unlink(missing_ok=True)
    create_file(new, [content])
    new.rename(path)
    sync_directory(path.parent)


def read_small(path: Path) -> bytes:
    """The content of a file that holds one value; of one that is far too long a part, which no checksum fits."""
    return read_beginning(path, _SMALL_BYTES)


def read_beginning(path: Path, length: int) -> bytes:
    """So many bytes of a file, or all if it has fewer."""
    with path.open("rb") as file:
        return file.read(length)


def forget_cached(path: Path) -> None:
    """Have a file read from the disk the next time: the page cache hides rot. What fails is left to that reading."""
    with suppress(OSError), path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def make_directories(path: Path) -> None:
    """Make a directory, and those above it that are missing; their names are durable when this returns."""
    if path.is_dir():
        return
    make_directories(path.parent)
    path.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
    sync_directory(path.parent)


def sync_names(path: Path) -> None:
    """Make the name of a directory durable, and those above it, as far as its disk goes: others may have made them.

    One above that may not be read is passed over: whoever made it so was here long before.
    """
    device = path.stat().st_dev
    for above in path.absolute().parents:
        if above.stat().st_dev != device:
            return
        with suppress(PermissionError):
            sync_directory(above)


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_file(path: Path) -> None:
    """Make the content of a file durable that something else has written."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def rewrite_file(path: Path) -> None:
    """Write a file's content back in place and sync it, including pages whose earlier writeback failed."""
    with path.open("r+b") as file:
        while data := file.read(MIB):
            file.seek(-len(data), os.SEEK_CUR)
            file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _write_all(fd: int, parts: Sequence[bytes | memoryview]) -> None:
    pending = [memoryview(part) for part in parts if len(part)]
    offset = 0
    while pending:
        written = os.pwritev(fd, pending, offset)
        offset += written
        while pending and written >= len(pending[0]):
            written -= len(pending.pop(0))
        if pending:
            pending[0] = pending[0][written:]
