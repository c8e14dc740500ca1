"""The kernel's side of a FUSE mount: a request runs the production handler in the mount's event loop.

This kernel caches nothing, so every call of a program reaches the mount. It installs itself before `dwfs.app` loads.
"""

import errno
import os
from contextvars import ContextVar
from types import SimpleNamespace

import trio

from dwfs.fuse import _shim  # before pyfuse3

import pyfuse3  # isort: skip

from tests.system_simulation.machine.scheduler import Process, Waiters, current_process

SESSIONS: dict[Process, "Session"] = {}  # of the mounts that are serving or have served
MOUNTED = Waiters()
_CALLER = ContextVar("caller", default=(0, 0, 0))  # the thread, the descriptor's flags and the user


class Session:
    """The replacement of `KernelSession`."""

    init, can_resume = b"", False

    def __init__(self, _mountpoint: object, _term: object, operations: object, shim: object, _poller: object) -> None:
        self._operations, self._handlers, self._process = operations, shim._handlers, current_process()
        self._nursery: trio.Nursery | None = None
        self._replied = Waiters()
        self._process.at_exit.append(self._replied.notify)

    def mount(self, *_: object) -> None:
        pass

    def unmount(self) -> None:
        pass

    def attach(self, _engine: object, hard: object, _nursery: trio.Nursery) -> None:
        if hard is not None:
            hard.harden()

    async def serve(self, _engine: object, _client: object, hard: object, orders: object) -> bool:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._operations.init()
            SESSIONS[self._process] = self
            MOUNTED.notify()
            await orders.stop.wait()
            self._nursery = None
            if hard is not None:
                hard.soften()
        return False

    def request(self, name: str, *arguments: object, flags: int = 0) -> object:
        """Send a request for the current process, and wait for the reply. Raises OSError."""
        replies, caller = [], (current_process().pid, flags, current_process().uid)

        async def handle() -> None:
            _CALLER.set(caller)
            try:
                if name in self._handlers:
                    reply = await self._handlers[name](caller[0], arguments)
                    reply = await reply.finish() if hasattr(reply, "finish") else reply
                else:
                    reply = await getattr(self._operations, name)(*arguments)
                replies.append(bytes(reply) if name == "read" else reply)
            except pyfuse3.FUSEError as error:
                replies.append(OSError(error.errno, os.strerror(error.errno)))
            self._replied.notify()

        if self._process.is_running and self._nursery is not None:
            self._token.run_sync_soon(lambda: self._nursery and self._nursery.start_soon(handle))
        self._replied.wait_until(lambda: replies or not self._process.is_running)
        if not replies:
            raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))
        if isinstance(replies[0], OSError):
            raise replies.pop()
        return replies[0]


def context() -> SimpleNamespace:
    """Return the identity of the current process, as a handler receives it."""
    process = current_process()
    return SimpleNamespace(pid=process.pid, uid=process.uid, gid=process.uid, umask=0)


def _add_entry(entries: list, name: bytes, attributes: pyfuse3.EntryAttributes, cookie: int) -> bool:
    entries.append((name, attributes.st_ino, cookie))
    return True


def install() -> None:
    _shim.thread = _shim.closer = _shim.lock_owner = lambda: _CALLER.get()[0]
    _shim.write_flags = lambda: _CALLER.get()[1]
    _shim.caller = lambda request: (request, *[_CALLER.get()[2]] * 2)
    _shim.xattr_flags = _shim.statfs_inode = lambda: 0
    _shim.answer_from = lambda *_: None
    pyfuse3.readdir_reply = _add_entry
    pyfuse3.invalidate_inode = pyfuse3.notify_store = lambda *_, **__: None

    from dwfs import app

    app.KernelSession = Session
    app.record_requests = app._raise_read_ahead = lambda _: None
    app._kernel_warnings = lambda *_: ()
