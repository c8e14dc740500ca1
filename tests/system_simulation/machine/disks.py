"""Disks: one tmpfs each, in a mount namespace of the run's own, so sizes and ENOSPC are the kernel's.

Files and SQLite are real. The system calls that wait for a disk take simulated time, and hang or fail with the disk.
"""

import builtins
import copy
import ctypes
import errno
import io
import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.system_simulation.machine import clocks
from tests.system_simulation.machine.scheduler import SCHEDULER, Process, Waiters, current_process, sleep
from tests.system_simulation.machine.sockets import FIRST_DESCRIPTOR, add_descriptor, close_descriptor, endpoint_of

ROOT = Path("/run")  # the same in every run, because paths are hashed and stored
_NEW_MOUNTS, _NEW_USERS, _NEW_NETWORK = 0x20000, 0x10000000, 0x40000000
_REMOUNT, _MOVE, _RECURSIVE, _PRIVATE = 0x20, 0x2000, 0x4000, 0x40000
_DETACH = 2
_CACHE_HITS = 0.8
_CACHE_MISS_S = 100e-6
_LIBC = ctypes.CDLL(None, use_errno=True)
_open, _close, _dup, _fchmod, _preadv = os.open, os.close, os.dup, os.fchmod, os.preadv

_stream = io.open

_DISKS: dict[int, "Disk"] = {}  # by st_dev
_FILES: dict[int, tuple[Process, os.stat_result]] = {}  # by descriptor
_DATABASES: dict[Process, dict[sqlite3.Connection, str]] = {}


def _check(result: int, action: str) -> None:
    if result:
        raise OSError(ctypes.get_errno(), f"cannot {action}: {os.strerror(ctypes.get_errno())}")


def _mount(source: object, target: Path, flags: int = 0, options: str = "") -> None:
    _check(_LIBC.mount(os.fsencode(source), os.fsencode(target), b"tmpfs", flags, options.encode()), f"mount {target}")


def isolate() -> None:
    """Give this real process an empty ROOT that ends with it, and no real network."""
    user, group = os.geteuid(), os.getegid()
    _check(
        _LIBC.unshare(_NEW_MOUNTS | _NEW_NETWORK | (_NEW_USERS if user else 0)),
        "create namespaces, which needs root or user namespaces",
    )
    if user:
        for name, text in (("setgroups", "deny"), ("uid_map", f"0 {user} 1"), ("gid_map", f"0 {group} 1")):
            Path("/proc/self", name).write_text(text, encoding="ascii")
    _mount("none", Path("/"), _RECURSIVE | _PRIVATE)
    for fields in [line.split() for line in Path("/proc/self/mounts").read_bytes().splitlines()][::-1]:
        if fields[2].startswith(b"fuse.") and not user:  # this copy would keep a real mount from ending
            _LIBC.umount2(fields[1].decode("unicode_escape").encode("latin-1"), _DETACH)
    _mount("simulation", ROOT)


class Disk:
    def __init__(self, path: Path, size: int, sync_s: float) -> None:
        self.path, self.size, self.sync_s = path, size, sync_s
        self.number = SCHEDULER.next_number()  # stands for st_dev, which differs between runs
        self.slowdown = 1.0
        self.is_hung = self.is_failing = self.is_absent = False
        self._recovered = Waiters()
        path.mkdir(parents=True)
        self._format()

    def _format(self) -> None:
        _mount("disk", self.path, options=f"size={self.size},nr_inodes=1000000,mode=0755")
        _DISKS[self.path.stat().st_dev] = self
        self._unplugged_path = ROOT / f"absent-{SCHEDULER.next_number()}"

    @property
    def used_bytes(self) -> int:
        return shutil.disk_usage(self._unplugged_path if self.is_absent else self.path).used

    def leave_free(self, free_bytes: int | None) -> None:
        """Act as if another program had taken all but this much of the space, or with None had given it back."""
        size = (
            self.size if free_bytes is None else max(min(self.used_bytes + free_bytes, self.size), self.used_bytes, 1)
        )
        _mount("disk", self._unplugged_path if self.is_absent else self.path, _REMOUNT, f"size={size}")

    def unplug(self) -> None:
        """Leave an empty mount point. Open files fail."""
        self._unplugged_path.mkdir(exist_ok=True)
        _mount(self.path, self._unplugged_path, _MOVE)
        self.is_absent = True

    def plug_in(self) -> None:
        _mount(self._unplugged_path, self.path, _MOVE)
        self.is_absent = False

    def replace(self) -> None:
        """Lose the contents for good, and mount an empty disk. Open files fail."""
        self.unplug()
        _DISKS[self._unplugged_path.stat().st_dev] = copy.copy(
            self
        )  # it stays mounted, so that its st_dev is not reused
        self.is_absent = False
        self._format()

    def recover(self) -> None:
        self.is_hung = self.is_failing = False
        self.slowdown = 1.0
        self._recovered.notify()

    def access(self, share: float) -> None:
        """Wait for an operation that takes this share of the time of a sync."""
        if share:
            sleep(self.sync_s * self.slowdown * share * SCHEDULER.random.uniform(0.5, 1.5))
            self._recovered.wait_until(lambda: not self.is_hung)
        if self.is_failing or self.is_absent:
            raise OSError(errno.EIO, os.strerror(errno.EIO))


def number_of(device: int) -> int:
    """Return the number of the disk that has this st_dev, or 0 for a directory that is on no disk."""
    return _DISKS[device].number if device in _DISKS else 0


def _is_main_thread() -> bool:
    return next(iter(current_process().threads)) is SCHEDULER.thread


def _on_disk(call: Callable[..., object], share: float) -> Callable[..., object]:
    """Wrap a system call on a descriptor. An event loop only uses the page cache, except when it syncs."""

    def wrapped(descriptor: int, *arguments: object) -> object:
        disk = _DISKS.get(os.fstat(descriptor).st_dev)
        if disk is not None and not current_process().name.startswith("simulator"):
            disk.access(0.0 if share < 1 and _is_main_thread() else share)
        return call(descriptor, *arguments)

    return wrapped


def _read_vector(descriptor: int, buffers: list, offset: int, flags: int = 0) -> int:
    """The seed decides what the page cache holds."""
    if flags & os.RWF_NOWAIT and SCHEDULER.random.random() > _CACHE_HITS:
        SCHEDULER.now += _CACHE_MISS_S
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
    return _preadv(descriptor, buffers, offset)


def _sync(file: object) -> None:
    clocks.touch(file)  # so that the order of modification times depends on the seed alone


def _require_working(path: object) -> None:
    process = current_process()
    if isinstance(path, int) or SCHEDULER.thread is None or process.name == "simulator" or not process.is_running:
        return
    for disk in [disk for disk in _DISKS.values() if (disk.is_failing or disk.is_hung) and not disk.is_absent]:
        if Path(os.fsdecode(path)).is_relative_to(disk.path):
            disk.access(0.0 if _is_main_thread() else 0.1)


def _on_path(call: Callable[..., object]) -> Callable[..., object]:
    def wrapped(file: object, *arguments: object, **options: object) -> object:
        _require_working(file)
        return call(file, *arguments, **options)

    return wrapped


def _open_file(path: object, flags: int, *arguments: int, **options: int) -> int:
    _require_working(path)
    descriptor = _open(path, flags, *arguments, **options)
    _FILES[descriptor] = current_process(), os.fstat(descriptor)
    return descriptor


def _close_file(descriptor: int) -> None:
    _FILES.pop(descriptor, None)
    (_close if descriptor < FIRST_DESCRIPTOR else close_descriptor)(descriptor)


def _duplicate(descriptor: int) -> int:
    if descriptor >= FIRST_DESCRIPTOR:
        return add_descriptor(endpoint_of(descriptor))
    _FILES[duplicate := _dup(descriptor)] = current_process(), os.fstat(descriptor)
    return duplicate


def _tracking(connect: Callable[..., sqlite3.Connection]) -> Callable[..., sqlite3.Connection]:
    def wrapped(database: object, *arguments: object, **options: object) -> sqlite3.Connection:
        connection = connect(database, *arguments, **options | {"timeout": 0})  # no thread runs while SQLite waits
        path = os.fsdecode(database).removeprefix("file:").removeprefix("//").partition("?")[0]
        _DATABASES.setdefault(current_process(), {})[connection] = path
        return connection

    return wrapped


def _is_open(connection: sqlite3.Connection) -> bool:
    try:
        return connection.total_changes >= 0
    except Exception:  # noqa: BLE001 - each driver has its own ProgrammingError
        return False


def _release_files(process: Process) -> None:
    """Drop the locks and the unnamed files of a process that has ended, and leave its files as they are."""
    connections = {connection: path for connection, path in _DATABASES.pop(process, {}).items() if _is_open(connection)}
    paths = [Path(path + suffix) for path in dict.fromkeys(connections.values()) for suffix in ("", "-wal", "-journal")]
    contents = {path: path.read_bytes() for path in paths if path.is_file()}
    for connection in connections:
        connection.close()  # which may checkpoint, and keeps its locks if a statement is unfinished
    for path, content in contents.items():
        for stale in (path, Path(f"{path}-shm")):
            stale.unlink(missing_ok=True)
        path.write_bytes(content)
    nothing = _open(os.devnull, os.O_RDONLY)
    for descriptor, (owner, opened) in list(_FILES.items()):
        if owner is process:
            del _FILES[descriptor]
            with suppress(OSError):  # a file object has closed it
                if os.path.samestat(os.fstat(descriptor), opened):
                    os.dup2(nothing, descriptor)
    _close(nothing)


def install() -> None:
    import sqlcipher3.dbapi2

    os.open, os.close, os.dup = _open_file, _close_file, _duplicate
    io.open = builtins.open = _on_path(_stream)
    for name in ("rename", "replace", "link", "unlink", "mkdir", "rmdir", "listdir", "scandir", "statvfs"):
        setattr(os, name, _on_path(getattr(os, name)))
    os.fchmod = lambda descriptor, mode: _fchmod(descriptor, mode) if descriptor < FIRST_DESCRIPTOR else None
    os.fsync = os.fdatasync = _on_disk(_sync, 1.0)
    os.preadv = _read_vector
    for name in ("pread", "preadv", "pwrite", "pwritev"):
        setattr(os, name, _on_disk(getattr(os, name), 0.1))
    for driver in (sqlite3, sqlcipher3, sqlcipher3.dbapi2):
        driver.connect = _tracking(driver.connect)
    SCHEDULER.at_exit.append(_release_files)
