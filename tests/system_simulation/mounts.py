"""Mounts, which run the production wiring of `dwfs mount`, and the system calls that programs make on them."""

import errno
import fcntl
import os
import signal
import stat
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace
from typing import Self

import trio

from dwd.model.cluster import parse_address
from dwd.model.errors import DwError, first_error
from dwd.model.units import GIB, MIB
from dwfs import app
from dwfs.config import RemoteOptions, VolumeOptions, parse_options
from dwfs.handover.channel import Term
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.disks import ROOT, Disk
from tests.system_simulation.machine.fuse import MOUNTED, SESSIONS, Session, context
from tests.system_simulation.machine.scheduler import Process, current_process, now, sleep
from tests.system_simulation.nodes import Node, Region, new_host

_ROOT_NODE = 1
_REQUEST_BYTES = MIB
_PUNCH_HOLE = 3  # FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE
_FIELDS = ("mode", "uid", "gid", "size", "atime", "mtime")


class _Supervisor:
    """The channel to a supervisor that gives no orders."""

    stop_signals = (signal.SIGTERM,)

    def send(self, *_: object) -> None:
        pass

    call = send

    async def next_order(self) -> None:
        await trio.sleep_forever()


class Mount:
    """A mount point on a node, or on a host of its own with a token. It can be mounted again after its process ends."""

    def __init__(self, name: str, region: Region, node: Node | None, *options: str, token: str = "") -> None:
        self.name, self.region, self.node = name, region, node
        self.host = new_host(name, region.name) if node is None else node.host
        self.disk = Disk(ROOT / name, GIB, 0.001)
        self.options = parse_options(("noautostart", f"journal_dir={self.disk.path}/journal", *options), is_root=True)
        self.servers, self._token = list(region.nodes), token  # for a client-only mount, when it starts
        self.root = ""  # the directory that it shows; calls take paths of the whole volume
        self.uid = 0  # of the programs that a seed runs on it
        self.process: Process | None = None
        self.requests: dict[int, tuple[str, float]] = {}  # that are waiting, with their start, by process
        self._inode_locks: defaultdict[int, threading.Lock] = defaultdict(threading.Lock)

    def __repr__(self) -> str:
        return self.name

    @property
    def is_mounted(self) -> bool:
        return self.process in SESSIONS and self.process.is_running

    @property
    def _volume(self) -> VolumeOptions:
        if self.node is not None:
            return VolumeOptions(self.node.data)
        addresses = tuple(parse_address(node.address) for node in self.servers)
        return VolumeOptions(self.disk.path, remote=RemoteOptions(addresses, self._token))

    def _main(self) -> int:
        term = Term(_Supervisor(), device=f"{self.name}-{current_process().pid}")
        try:
            loss = trio.run(app.run, ROOT / "mnt" / self.name, self._volume, self.options, None, term)
        except* DwError as failures:
            loss = f"cannot mount: {first_error(failures)}"
        HISTORY.note(f"ends {loss}")
        return bool(loss)

    def try_to_mount(self) -> bool:
        if self.process is None or not self.process.is_running:
            self.process = Process(self.host, self.name, self._main)
            self.process.at_exit.append(MOUNTED.notify)
            self._inode_locks = defaultdict(threading.Lock)
        process = self.process
        MOUNTED.wait_until(lambda: process in SESSIONS or not process.is_running)
        return self.is_mounted

    def mount(self) -> "Mount":
        while not self.try_to_mount():
            sleep(2.0)
        return self

    def kill(self) -> None:
        self.process.exit(-signal.SIGKILL)

    def unmount(self) -> int:
        """Return the exit status."""
        if self.process.is_running:
            self.process.signal(signal.SIGTERM)
        return self.process.wait()

    # System calls. All raise OSError.

    @contextmanager
    def _call(self) -> Iterator["_Call"]:
        if not self.is_mounted:
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        call = _Call(self, SESSIONS[self.process], self._inode_locks)
        try:
            yield call
        finally:
            if not call.is_kept:
                call.forget()

    def open(self, path: str, flags: int = os.O_RDONLY) -> "File":
        try:
            return self._open(path, flags)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
        return self._open(path, flags)  # as the kernel does

    def _open(self, path: str, flags: int) -> "File":
        with self._call() as call:
            parent, name = call.parent_of(path)
            with call.locked(parent):
                if not (node := call.lookup(parent, name)) and flags & os.O_CREAT:
                    info, entry = call.request("create", parent, name, stat.S_IFREG | 0o666, flags, context())
                    call.lookups[entry.st_ino] += 1
                    return File(call, entry.st_ino, info.fh, flags)
            _require(node, errno.ENOENT)
            _require(not flags & os.O_EXCL, errno.EEXIST)
            return File(call, node, call.request("open", node, flags & ~os.O_CREAT, context()).fh, flags)

    def mkdir(self, path: str) -> None:
        with self._call() as call:
            parent, name = call.parent_of(path)
            with call.locked(parent):
                _require(not call.lookup(parent, name), errno.EEXIST)
                call.lookups[call.request("mkdir", parent, name, stat.S_IFDIR | 0o777, context()).st_ino] += 1

    def unlink(self, path: str) -> None:
        with self._call() as call:
            parent, name = call.parent_of(path)
            with call.locked(parent):
                _require(call.lookup(parent, name), errno.ENOENT)
                call.request("unlink", parent, name, context())

    def rename(self, source: str, target: str) -> None:
        with self._call() as call:
            (old, old_name), (new, new_name) = call.parent_of(source), call.parent_of(target)
            with call.locked(old, new):
                _require(call.lookup(old, old_name), errno.ENOENT)
                call.lookup(new, new_name)
                call.request("rename", old, old_name, new, new_name, 0, context())

    def link(self, source: str, target: str) -> None:
        with self._call() as call:
            node, (parent, name) = call.walk(source), call.parent_of(target)
            with call.locked(parent, node):
                _require(not call.lookup(parent, name), errno.EEXIST)
                call.lookups[call.request("link", node, parent, name, context()).st_ino] += 1

    def exists(self, path: str) -> bool:
        with self._call() as call:
            parent, name = call.parent_of(path)
            with call.locked(parent):
                return bool(call.lookup(parent, name))

    def stat(self, path: str):
        with self._call() as call:
            return call.request("getattr", call.walk(path), context())

    def files_below(self, directory: str) -> Iterator[str]:
        for path in (f"{directory}/{name}" for name in self.listdir(directory)):
            yield from self.files_below(path) if stat.S_ISDIR(self.stat(path).st_mode) else [path]

    @contextmanager
    def _directory(self, path: str) -> Iterator[tuple["_Call", int]]:
        with self._call() as call:
            handle = call.request("opendir", call.walk(path), context())
            try:
                yield call, handle
            finally:
                with suppress(OSError):  # the mount has ended
                    call.request("releasedir", handle)

    def listdir(self, path: str) -> list[str]:
        with self._directory(path) as (call, handle):
            names, cookie = [], 0
            while True:
                entries = []
                try:
                    call.request("readdir", handle, cookie, entries)
                finally:
                    listed = [(name, node) for name, node, _ in entries if name not in {b".", b".."}]
                    call.lookups.update(node for _, node in listed)
                if not entries:
                    return sorted(names)
                names, cookie = names + [name.decode() for name, _ in listed], entries[-1][2]

    def sync_directory(self, path: str) -> None:
        with self._directory(path) as (call, handle):
            call.request("fsyncdir", handle, False)

    def read_file(self, path: str) -> bytes:
        with self.open(path) as file:
            return file.read()

    def write_file(self, path: str, data: bytes, *, syncs: bool = True) -> None:
        with self.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as file:
            file.write(data)
            if syncs:
                file.fsync()


def _require(condition: object, number: int) -> None:
    if not condition:
        raise OSError(number, os.strerror(number))


class _Call:
    """The requests of one system call, or of an open file, and the inodes to which it refers."""

    def __init__(self, mount: Mount, session: Session, inode_locks: defaultdict[int, threading.Lock]) -> None:
        self._mount, self._session, self._inode_locks = mount, session, inode_locks
        self.lookups = Counter[int]()
        self.is_kept = False

    def request(self, name: str, *arguments: object, flags: int = 0):
        self._mount.requests[current_process().pid] = name, now()
        try:
            return self._session.request(name, *arguments, flags=flags)
        except OSError as error:
            error.strerror += f" from {name}"
            raise
        finally:
            del self._mount.requests[current_process().pid]

    @contextmanager
    def locked(self, *nodes: int) -> Iterator[None]:
        with ExitStack() as stack:
            for node in sorted(set(nodes)):
                stack.enter_context(self._inode_locks[node])
            yield

    def lookup(self, parent: int, name: bytes) -> int:
        """Return 0 if the name does not exist."""
        if node := self.request("lookup", parent, name, context()).st_ino:
            self.lookups[node] += 1
        return node

    def walk(self, path: str) -> int:
        node = _ROOT_NODE
        for name in filter(None, path.replace(self._mount.root, "", 1).split("/")):
            _require(node := self.lookup(node, name.encode()), errno.ENOENT)
        return node

    def parent_of(self, path: str) -> tuple[int, bytes]:
        directory, _, name = path.rpartition("/")
        return self.walk(directory), name.encode()

    def forget(self) -> None:
        with suppress(OSError):  # the mount has ended
            self.request("forget", list(self.lookups.items()))


class File:
    def __init__(self, call: _Call, node: int, handle: int, flags: int) -> None:
        self._call, self._node, self._handle, self._flags = call, node, handle, flags
        call.is_kept = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def size(self) -> int:
        return self._call.request("getattr", self._node, context()).st_size

    def read(self) -> bytes:
        size, data = self.size(), b""
        while len(data) < size and (piece := self._call.request("read", self._handle, len(data), _REQUEST_BYTES)):
            data += piece
        return data

    def write(self, data: bytes, offset: int = 0) -> None:
        with self._call.locked(self._node):
            offset = self.size() if self._flags & os.O_APPEND else offset
            while data:
                count = self._call.request("write", self._handle, offset, data[:_REQUEST_BYTES], flags=self._flags)
                data, offset = data[count:], offset + count

    def truncate(self, size: int) -> None:
        fields = SimpleNamespace(**{f"update_{name}": name == "size" for name in _FIELDS})
        with self._call.locked(self._node):
            self._call.request("setattr", self._node, SimpleNamespace(st_size=size), fields, self._handle, context())

    def punch_hole(self, offset: int, length: int) -> None:
        with self._call.locked(self._node):
            self._call.request("fallocate", self._handle, _PUNCH_HOLE, offset, length)

    def copy_from(self, source: "File") -> None:
        offset, size = 0, source.size()
        try:
            while offset < size:
                with self._call.locked(self._node):
                    offset += self._call.request(
                        "copy_file_range", self._handle, offset, source._handle, offset, size - offset
                    )
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            self.write(source.read())  # as the kernel does

    def fsync(self) -> None:
        with self._call.locked(self._node):
            self._call.request("fsync", self._handle, False)

    def lock(self, *, waits: bool = False) -> None:
        """Take a POSIX lock on the whole file, which closing releases."""
        pid = current_process().pid
        self._call.request("setlk", self._handle, pid, fcntl.F_WRLCK, 0, 0, pid, waits)

    def close(self) -> None:
        try:
            self._call.request("flush", self._handle)
        finally:
            with suppress(OSError):  # the mount has ended
                self._call.request("release", self._handle)
            self._call.forget()
