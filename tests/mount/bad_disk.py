"""A disk with injectable faults: a directory that a separate process exposes through FUSE.

`python -m tests.mount.bad_disk DIRECTORY MOUNTPOINT FAULT` serves until it is unmounted. The file FAULT is checked on
every read and write, and selects the fault. If it does not exist, there is none.

* "slow": each read takes 200 ms.
* "very slow": each read takes 1 s, which outweighs the delays of a busy machine.
* "eio": reads of shards fail.
* "hang": each read of a shard creates FAULT.met and blocks for 30 s, or until FAULT is removed.
* "slow writes": each write takes 200 ms.

The kernel caches nothing, so every read by the daemon reaches this process.
"""

import errno
import os
import sys
from collections.abc import Callable, Coroutine
from functools import wraps
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeVar

import pyfuse3
import trio
from pyfuse3 import EntryAttributes, FileHandleT, FileInfo, FileNameT, InodeT, RequestContext

_SLOW_S: Final = 0.2
_HANGS_S: Final = 30.0
_POLL_S: Final = 0.1
_Params = ParamSpec("_Params")
_Result = TypeVar("_Result")


def translate_errors(
    method: Callable[_Params, Coroutine[Any, Any, _Result]],
) -> Callable[_Params, Coroutine[Any, Any, _Result]]:
    """Convert an OSError from the backing directory into a FUSE error reply."""

    @wraps(method)
    async def wrapper(*arguments: _Params.args, **keywords: _Params.kwargs) -> _Result:
        try:
            return await method(*arguments, **keywords)
        except OSError as error:
            raise pyfuse3.FUSEError(error.errno or errno.EIO) from error

    return wrapper


class BadDisk(pyfuse3.Operations):
    """Implements only the operations that a brick needs."""

    def __init__(self, directory: Path, fault: Path) -> None:
        super().__init__()
        self._fault = fault
        self._paths: dict[int, bytes] = {pyfuse3.ROOT_INODE: os.fsencode(directory)}
        self._numbers = {path: number for number, path in self._paths.items()}
        self._last = int(pyfuse3.ROOT_INODE)

    def _child_path(self, parent: int, name: bytes) -> bytes:
        return os.path.join(self._paths[parent], name)

    def _number(self, path: bytes) -> int:
        """Return the inode number of a path. Numbers are never reused, because the kernel may cache the old inode."""
        if path not in self._numbers:
            self._last += 1
            self._numbers[path] = self._last
            self._paths[self._last] = path
        return self._numbers[path]

    def _drop(self, path: bytes) -> None:
        self._numbers.pop(path, None)

    def _moved(self, old: bytes, new: bytes) -> None:
        number = self._number(old)
        self._drop(old)
        self._numbers[new], self._paths[number] = number, new

    def _attributes(self, path: bytes) -> EntryAttributes:
        found = os.lstat(path)
        entry = EntryAttributes()
        for name in ("st_mode", "st_nlink", "st_uid", "st_gid", "st_rdev", "st_size", "st_blksize", "st_blocks"):
            setattr(entry, name, getattr(found, name))
        for name in ("st_atime_ns", "st_mtime_ns", "st_ctime_ns"):
            setattr(entry, name, getattr(found, name))
        entry.st_ino = InodeT(self._number(path))
        entry.entry_timeout = entry.attr_timeout = 0
        return entry

    @translate_errors
    async def lookup(self, parent_inode: InodeT, name: FileNameT, ctx: RequestContext) -> EntryAttributes:
        return self._attributes(self._child_path(parent_inode, name))

    @translate_errors
    async def getattr(self, inode: InodeT, ctx: RequestContext) -> EntryAttributes:
        return self._attributes(self._paths[inode])

    @translate_errors
    async def setattr(
        self,
        inode: InodeT,
        attr: EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: FileHandleT | None,
        ctx: RequestContext,
    ) -> EntryAttributes:
        if fields.update_size:
            os.truncate(self._paths[inode], attr.st_size)
        return self._attributes(self._paths[inode])

    @translate_errors
    async def mkdir(
        self, parent_inode: InodeT, name: FileNameT, mode: pyfuse3.ModeT, ctx: RequestContext
    ) -> EntryAttributes:
        path = self._child_path(parent_inode, name)
        os.mkdir(path, mode)
        return self._attributes(path)

    @translate_errors
    async def unlink(self, parent_inode: InodeT, name: FileNameT, ctx: RequestContext) -> None:
        path = self._child_path(parent_inode, name)
        os.unlink(path)
        self._drop(path)

    @translate_errors
    async def rmdir(self, parent_inode: InodeT, name: FileNameT, ctx: RequestContext) -> None:
        path = self._child_path(parent_inode, name)
        os.rmdir(path)
        self._drop(path)

    @translate_errors
    async def rename(
        self,
        parent_inode_old: InodeT,
        name_old: FileNameT,
        parent_inode_new: InodeT,
        name_new: FileNameT,
        flags: pyfuse3.FlagT,
        ctx: RequestContext,
    ) -> None:
        old, new = self._child_path(parent_inode_old, name_old), self._child_path(parent_inode_new, name_new)
        os.rename(old, new)
        self._moved(old, new)

    @translate_errors
    async def create(
        self, parent_inode: InodeT, name: FileNameT, mode: pyfuse3.ModeT, flags: pyfuse3.FlagT, ctx: RequestContext
    ) -> tuple[FileInfo, EntryAttributes]:
        path = self._child_path(parent_inode, name)
        handle = os.open(path, flags | os.O_CREAT, mode)
        return FileInfo(fh=FileHandleT(handle), direct_io=True), self._attributes(path)

    @translate_errors
    async def open(self, inode: InodeT, flags: pyfuse3.FlagT, ctx: RequestContext) -> FileInfo:
        handle = os.open(self._paths[inode], flags & ~os.O_NOFOLLOW)
        return FileInfo(fh=FileHandleT(handle), direct_io=True)

    @translate_errors
    async def read(self, fh: FileHandleT, off: int, size: int) -> bytes:
        fault = self._fault.read_text() if self._fault.exists() else ""
        if fault in {"slow", "very slow"}:
            await trio.sleep(_SLOW_S if fault == "slow" else 1.0)
        if "/shards/" in os.readlink(f"/proc/self/fd/{fh}"):
            if fault == "eio":
                raise OSError(errno.EIO, "a bad disk")
            if fault == "hang":
                await self._hang()
        return os.pread(fh, size, off)

    async def _hang(self) -> None:
        self._fault.with_suffix(".met").touch()
        with trio.move_on_after(_HANGS_S):
            while self._fault.exists():  # noqa: ASYNC110  a file of another process sets no event
                await trio.sleep(_POLL_S)

    @translate_errors
    async def write(self, fh: FileHandleT, off: int, buf: bytes) -> int:
        if self._fault.exists() and self._fault.read_text() == "slow writes":
            await trio.sleep(_SLOW_S)
        return os.pwrite(fh, buf, off)

    @translate_errors
    async def release(self, fh: FileHandleT) -> None:
        os.close(fh)

    @translate_errors
    async def fsync(self, fh: FileHandleT, datasync: bool) -> None:
        os.fdatasync(fh)

    @translate_errors
    async def opendir(self, inode: InodeT, ctx: RequestContext) -> FileHandleT:
        return FileHandleT(inode)

    @translate_errors
    async def readdir(self, fh: FileHandleT, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        directory = self._paths[fh]
        for position, name in enumerate(sorted(os.listdir(directory))[start_id:], start_id + 1):
            entry = self._attributes(os.path.join(directory, name))
            if not pyfuse3.readdir_reply(token, FileNameT(name), entry, position):
                return

    @translate_errors
    async def releasedir(self, fh: FileHandleT) -> None:
        return

    @translate_errors
    async def fsyncdir(self, fh: FileHandleT, datasync: bool) -> None:
        handle = os.open(self._paths[fh], os.O_RDONLY)
        os.fsync(handle)
        os.close(handle)

    @translate_errors
    async def statfs(self, ctx: RequestContext) -> pyfuse3.StatvfsData:
        found = os.statvfs(self._paths[pyfuse3.ROOT_INODE])
        data = pyfuse3.StatvfsData()
        for name in ("f_bsize", "f_frsize", "f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree", "f_favail"):
            setattr(data, name, getattr(found, name))
        return data


def main() -> None:
    """Serve until unmounted."""
    directory, mountpoint, fault = map(Path, sys.argv[1:])
    options = {"fsname=bad-disk", "default_permissions", "allow_other"}
    pyfuse3.init(BadDisk(directory.absolute(), fault.absolute()), str(mountpoint), options)
    trio.run(pyfuse3.main)
    pyfuse3.close()


if __name__ == "__main__":
    main()
