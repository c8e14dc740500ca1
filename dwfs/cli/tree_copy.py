"""Resumable copying of a directory tree, with owners, times, extended attributes, holes and hard links.

A copy receives its modification time last, so one that was interrupted never looks complete. No symbolic link is
followed, because the tree may belong to another user.
"""

import errno
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import attrs
import xxhash

from dwd.model.errors import Refusal
from dwd.model.escaping import shown_name
from dwd.model.partition_ids import partition_of
from dwd.model.units import MIB

DEPTH_MAX: Final = 200
DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_CHUNK_BYTES: Final = 4 * MIB


@contextmanager
def opened(name: bytes, flags: int, directory: int | None = None) -> Iterator[int]:
    """Yield a descriptor for an entry. Raises OSError."""
    descriptor = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _entries(directory: int, path: bytes) -> dict[bytes, os.stat_result]:
    if path.count(b"/") > DEPTH_MAX:
        raise Refusal(f"the tree has more than {DEPTH_MAX} levels, which is the limit")
    found = {}
    for name in sorted(map(os.fsencode, os.listdir(directory))):
        with suppress(FileNotFoundError):
            found[name] = os.lstat(name, dir_fd=directory)
    return found


def path_of(directory: int, number: int, path: bytes = b".") -> bytes | None:
    """Return a path of an inode below a directory, or None. Raises OSError."""
    for name, status in _entries(directory, path).items():
        if status.st_ino == number:
            return path + b"/" + name
        if stat.S_ISDIR(status.st_mode):
            with suppress(FileNotFoundError), opened(name, DIRECTORY, directory) as below:
                if found := path_of(below, number, path + b"/" + name):
                    return found
    return None


def _version(status: os.stat_result) -> bytes:
    return b"%d %d %d %d\0" % (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


@attrs.define
class TreeSummary:
    """The size of a tree, and a digest that changes with anything below its root."""

    entries: int = 0
    size: int = 0
    digest: xxhash.xxh3_128 = attrs.field(factory=xxhash.xxh3_128)

    def matches(self, other: "TreeSummary") -> bool:
        """Return whether nothing has changed between two summaries."""
        return self.digest.digest() == other.digest.digest()

    def add(self, directory: int, path: bytes = b".") -> "TreeSummary":
        """Add everything below a directory. Raises OSError, and Refusal at a partition, which no fence covers."""
        partition = partition_of(os.fstat(directory).st_ino)
        for name, status in _entries(directory, path).items():
            if partition_of(status.st_ino) != partition:
                raise Refusal(f"the tree contains the partition {shown_name(path + b'/' + name)}; move that out first")
            self.entries += 1
            self.size += status.st_size if stat.S_ISREG(status.st_mode) else 0
            self.digest.update(name + b"\0" + _version(status))
            if stat.S_ISDIR(status.st_mode):
                with suppress(FileNotFoundError), opened(name, DIRECTORY, directory) as below:
                    self.add(below, path + b"/" + name)
        return self


class TreeCopy:
    """One pass, which makes a target directory's contents equal to a source directory's, and durable."""

    def __init__(self, source: int, target: int, progress: Callable[[int], None]) -> None:
        self._source = source
        self._target = target
        self._progress = progress  # called with the bytes that are done
        self._linked: dict[int, tuple[bytes, int]] = {}  # by source inode: the copy's path, and the links not yet seen
        self._done_bytes = 0
        self.copied = 0  # entries
        self.is_clean = True  # no entry changed while it was being copied

    @property
    def outside_links(self) -> int:
        """The number of files that also have a name outside the tree."""
        return len(self._linked)

    def run(self) -> None:
        """Copy what differs. Raises Refusal, which names the entry."""
        self._directory(self._source, self._target, b".")

    def _directory(self, source: int, target: int, path: bytes) -> None:
        wanted, present = _entries(source, path), _entries(target, path)
        for name in present.keys() - wanted.keys():
            _remove(target, name, present[name])
        for name, status in wanted.items():
            try:
                self._entry(source, target, path + b"/" + name, status, present.get(name))
            except FileNotFoundError:
                self.is_clean = False
            except OSError as error:
                raise Refusal(f"cannot copy {shown_name(path[2:] + b'/' + name)}: {error.strerror}") from error
        os.fsync(target)

    def _entry(self, source: int, target: int, path: bytes, status: os.stat_result, old: os.stat_result | None) -> None:
        name, done_bytes = os.path.basename(path), self._done_bytes
        first = None if stat.S_ISDIR(status.st_mode) else self._earlier_name(status, path)
        if old is not None and not self._may_keep(status, old, first):
            _remove(target, name, old)
            old = None
        self.copied += old is None
        if stat.S_ISDIR(status.st_mode):
            if old is None:
                os.mkdir(name, 0o700, dir_fd=target)
            with opened(name, DIRECTORY, source) as inner, opened(name, DIRECTORY, target) as copy:
                if old is not None:
                    os.chmod(copy, 0o700)
                self._directory(inner, copy, path)
                copy_attributes(inner, copy, status)
            return
        if old is None and first is not None:
            os.link(first, name, src_dir_fd=self._target, dst_dir_fd=target, follow_symlinks=False)
        elif old is None and stat.S_ISREG(status.st_mode):
            self._file(source, target, name, status)
        elif old is None:
            _copy_special(source, target, name, status)
        self._advance(done_bytes + (status.st_size if stat.S_ISREG(status.st_mode) else 0))

    def _advance(self, done_bytes: int) -> None:
        self._done_bytes = done_bytes
        self._progress(done_bytes)

    def _earlier_name(self, status: os.stat_result, path: bytes) -> bytes | None:
        """Return the path under which this pass has already copied a file that has several links."""
        first, left = self._linked.pop(status.st_ino, (None, status.st_nlink))
        if left > 1:
            self._linked[status.st_ino] = (first or path, left - 1)
        return first

    def _may_keep(self, status: os.stat_result, old: os.stat_result, first: bytes | None) -> bool:
        if stat.S_ISDIR(status.st_mode):
            return stat.S_ISDIR(old.st_mode)
        if first is not None:
            return os.lstat(first, dir_fd=self._target).st_ino == old.st_ino
        is_same = (status.st_mode, status.st_size, status.st_mtime_ns) == (old.st_mode, old.st_size, old.st_mtime_ns)
        return is_same and status.st_ctime_ns <= old.st_ctime_ns

    def _file(self, source: int, target: int, name: bytes, status: os.stat_result) -> None:
        with (
            opened(name, os.O_RDONLY, source) as old,
            opened(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, target) as new,
        ):
            began, size = self._done_bytes, 0
            for offset, data in _data_of(old):
                view = memoryview(data)
                while view:
                    view = view[os.pwrite(new, view, offset + len(data) - len(view)) :]
                size = offset + len(data)
                self._advance(began + size)
            if size != status.st_size:
                os.ftruncate(new, status.st_size)
            os.fsync(new)
            if _version(os.fstat(old)) == _version(status):
                copy_attributes(old, new, status)
            else:
                self.is_clean = False


def _data_of(descriptor: int) -> Iterator[tuple[int, bytes]]:
    """Yield the data of a file with its offsets, skipping holes."""
    offset = end = 0
    while True:
        if offset >= end:
            try:
                offset = os.lseek(descriptor, offset, os.SEEK_DATA)
                end = os.lseek(descriptor, offset, os.SEEK_HOLE)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
        if not (data := os.pread(descriptor, min(_CHUNK_BYTES, end - offset), offset)):
            return
        yield offset, data
        offset += len(data)


def copy_attributes(source: int, target: int, status: os.stat_result) -> None:
    """Give an open file or directory another's owner, extended attributes (including ACLs), mode and times."""
    os.fchown(target, status.st_uid, status.st_gid)  # first, because it clears the set-id bits and capabilities
    _copy_xattrs(source, target)
    os.fchmod(target, stat.S_IMODE(status.st_mode))
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))


def _copy_xattrs(source: int | bytes, target: int | bytes) -> None:
    follow = isinstance(source, int)
    names = os.listxattr(source, follow_symlinks=follow)
    for name in set(os.listxattr(target, follow_symlinks=follow)).difference(names):
        os.removexattr(target, name, follow_symlinks=follow)
    for name in names:
        os.setxattr(target, name, os.getxattr(source, name, follow_symlinks=follow), follow_symlinks=follow)


def _copy_special(source: int, target: int, name: bytes, status: os.stat_result) -> None:
    """Copy a symbolic link, device, FIFO or socket. The target directory is accessible only to this user."""
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
    else:
        os.mknod(name, status.st_mode, status.st_rdev, dir_fd=target)
    os.chown(name, status.st_uid, status.st_gid, dir_fd=target, follow_symlinks=False)
    _copy_xattrs(b"/proc/self/fd/%d/%s" % (source, name), b"/proc/self/fd/%d/%s" % (target, name))
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(name, stat.S_IMODE(status.st_mode), dir_fd=target)
    os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=target, follow_symlinks=False)


def _remove(directory: int, name: bytes, status: os.stat_result) -> None:
    if stat.S_ISDIR(status.st_mode):
        shutil.rmtree(name, dir_fd=directory)
    else:
        os.unlink(name, dir_fd=directory)
