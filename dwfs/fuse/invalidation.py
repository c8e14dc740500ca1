"""Invalidation of the kernel's cached names and attributes (dwfs.engine.kernel_cache).

Names that may still exist are expired, not dropped. Dropping one would detach what is mounted on it and make
getcwd(3) fail below it.

The thread that made a request processes its reply, and only then starts the timeout. An invalidation that overtook the
reply would be undone by it, so it first waits until each such thread has gone to sleep, has run for a while or has
exited.
"""

import errno
import logging
import mmap
import os
import struct
from collections.abc import Container, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from dwd.model.ids import InodeNumber
from dwfs.cache.kernel_entries import DELIVERY_S
from dwfs.engine.kernel_notify import NOTICES
from dwfs.fuse import _shim
from dwfs.fuse.thread_state import thread_state

_INODE: Final = struct.Struct("=IiQQqq")  # fuse_out_header and fuse_notify_inval_inode_out
_ENTRY: Final = struct.Struct("=IiQQII")  # fuse_out_header and fuse_notify_inval_entry_out; the name follows
_STORE: Final = struct.Struct("=IiQQQI4x")  # fuse_out_header and fuse_notify_store_out; the data follows
_NOTIFY_INODE: Final = 2
_NOTIFY_ENTRY: Final = 3
_NOTIFY_STORE: Final = 4
_ATTRIBUTES_ONLY: Final = -1  # in place of an offset
_EXPIRE_ONLY: Final = 1
_BATCH: Final = 1024  # notifications between checks for cancellation
_POLL_S: Final = 0.001

log = logging.getLogger("dwfs.fuse")


class KernelInvalidator:
    """The implementation of `EntryInvalidator` for a FUSE session."""

    def __init__(self, descriptor: int, *, expires_names: bool) -> None:
        self._descriptor = descriptor
        self.expires_names = expires_names

    async def delivered(self, threads: Mapping[int, float], fragile: Container[int]) -> None:
        """Wait until these threads have processed the replies sent at these times. `fragile` ones can block in that."""
        waiting: dict[int, int | None] = dict.fromkeys(threads)
        while waiting := {
            thread: ticks for thread, ticks in waiting.items() if trio.current_time() < threads[thread] + DELIVERY_S
        }:
            # reading /proc blocks while the thread executes a program, which may be on this mount
            with trio.move_on_at(max(threads.values()) + DELIVERY_S):
                waiting = await trio.to_thread.run_sync(_unfinished, waiting, fragile, abandon_on_cancel=True)
                if waiting:
                    await trio.sleep(_POLL_S)

    async def expire(self, inodes: Sequence[InodeNumber], names: Sequence[tuple[InodeNumber, bytes]]) -> bool:
        """Invalidate attributes and names; return whether that succeeded. It can block on a directory's lock."""
        if names and not self.expires_names:
            return False
        statuses: list[int] = []
        for first in range(0, len(inodes) + len(names), _BATCH):
            named = names[max(first - len(inodes), 0) : max(first + _BATCH - len(inodes), 0)]
            statuses.clear()
            await NOTICES.notify(partial(self._send, inodes[first : first + _BATCH], named, statuses))
            if statuses != [0]:
                return False
        return True

    async def raise_size(self, number: InodeNumber, size: int) -> None:
        """Raise the size that the kernel has cached of a file, without changing any page."""
        await NOTICES.notify(partial(self._store_unreadable_byte, number, size - 1))

    def _store_unreadable_byte(self, number: InodeNumber, offset: int) -> None:
        """The kernel raises the size, and then fails to copy the byte, which could overwrite a concurrent write."""
        header = _STORE.pack(_STORE.size + 1, _NOTIFY_STORE, 0, number, offset, 1)
        try:
            with mmap.mmap(-1, 1, prot=0) as unreadable:
                os.writev(self._descriptor, (header, unreadable))
        except OSError as error:
            if error.errno not in {errno.EFAULT, errno.ENOENT, errno.ENODEV}:
                log.warning("could not raise the cached size of inode %d; the next reply does: %s", number, error)

    def _send(self, inodes: Sequence[int], names: Sequence[tuple[int, bytes]], statuses: list[int]) -> None:
        messages = [_INODE.pack(_INODE.size, _NOTIFY_INODE, 0, number, _ATTRIBUTES_ONLY, 0) for number in inodes]
        messages += [
            _ENTRY.pack(_ENTRY.size + len(name) + 1, _NOTIFY_ENTRY, 0, parent, len(name), _EXPIRE_ONLY) + name + b"\0"
            for parent, name in names
        ]
        status = _shim.notify(self._descriptor, b"".join(messages))
        if status and status != errno.ENODEV:  # ENODEV: the file system has been unmounted
            log.warning("could not invalidate the kernel's cache; waiting for it to expire: %s", os.strerror(status))
        statuses.append(status)


def _unfinished(threads: Mapping[int, int | None], fragile: Container[int]) -> dict[int, int | None]:
    """Return the threads that may not have processed their reply, each with its CPU time when first examined."""
    left: dict[int, int | None] = {}
    for thread, before in threads.items():
        state = thread_state(thread)
        if state is None:
            left[thread] = None
        elif state.is_idle or (state.is_blocked and thread not in fragile):
            continue
        elif before is None or not state.has_run_since(before):
            left[thread] = state.ticks if before is None else before
    return left
