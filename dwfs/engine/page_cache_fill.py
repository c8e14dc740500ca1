"""Filling of the kernel's page cache with randomly read files (dwfs.cache.readaround).

The kernel receives only data that cannot have changed since it was read: the mount has exclusive access, the file is
neither open for writing nor dirty, and its inode still has the revision that was read.

Before changing a file, the caller calls `PageCacheFiller.wait_for_push` or `PageCacheFiller.stop`. Both return once no
fill of the file is in progress. No new fill starts while the file is open for writing (`wait_for_push`) or until it has
a new revision (`stop`).

The kernel may block on a page held by a read in progress, so pages are pushed from a thread.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.system.host.memory import usable_memory
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.readaround import FILE_BYTES_MAX, ReadAround, windows
from dwfs.client.client import Client
from dwfs.engine.demand_reads import DemandReads
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes

_WAITING_MAX: Final = 8  # queued files; further files are not prefetched
_MEMORY_SHARE: Final = 8  # a file may use at most 1/8 of the host's or the cgroup's memory
_STOPPED_MAX: Final = 4096  # stopped files tracked, oldest evicted; the kernel has far fewer changes in progress

PageCacheStore = Callable[[InodeNumber, int, bytes | memoryview], Awaitable[None]]


def _file_bytes_max() -> int:
    return min(FILE_BYTES_MAX, usable_memory() // _MEMORY_SHARE)


class PageCacheFiller:
    """The task that fills the page cache, one window at a time."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        coherence: Coherence,
        inodes: Inodes,
        dirty: WriteBuffer,
        handles: Handles,
        disk: DiskCache,
        feed_pages: PageCacheStore,
    ) -> None:
        self._client = client
        self._coherence = coherence
        self._inodes = inodes
        self._dirty = dirty
        self._handles = handles
        self._disk = disk
        self._feed_pages = feed_pages
        self._read_around = ReadAround(_file_bytes_max())
        self._stopped: BoundedMap[InodeNumber, LogIndex] = BoundedMap(_STOPPED_MAX)
        self._send, self._receive = trio.open_memory_channel[Inode](_WAITING_MAX)
        self._pushing: InodeNumber | None = None  # the file being pushed to the kernel
        self._push_done = trio.Event()  # replaced after each push
        self.fed_bytes = 0
        self.demand = DemandReads(client)  # no window is requested while one of these is outstanding

    async def run(self) -> None:
        """Fill the page cache with the files queued by `missed`, until cancelled."""
        async for inode in self._receive:
            try:
                await self._fill(inode)
            except DwError:
                continue  # a real read of the file will report the error

    def missed(self, inode: Inode, misses: int = 1) -> None:
        """Record small read misses, and queue the file if it is worth prefetching."""
        if self._read_around.missed(inode.number, inode.changed, inode.size, misses) and self._may_fill(inode):
            try:
                self._send.send_nowait(inode)
            except trio.WouldBlock:
                return

    async def stop(self, inode: Inode) -> None:
        """Stop filling this revision of a file before a truncate, and wait for a push in progress."""
        self._stopped[inode.number] = inode.changed
        await self.wait_for_push(inode.number)

    async def wait_for_push(self, number: InodeNumber) -> None:
        """Wait for a push in progress of a file that has just been opened for writing."""
        while self._pushing == number:
            await self._push_done.wait()

    async def idle(self) -> None:
        """Wait until no push is in progress."""
        while self._pushing is not None:
            await self._push_done.wait()

    async def _fill(self, inode: Inode) -> None:
        for offset, length in windows(inode.size):
            await self.demand.until_none()
            if not self._may_fill(inode):
                return
            fetch = partial(self._client.read, inode.number, offset, length)
            data = memoryview(await self._disk.read(inode, offset, length, fetch))
            if len(data) != length or (await self._inodes.get(inode.number)).changed != inode.changed:
                return
            if self._may_fill(inode):
                await self._push(inode.number, offset, data)

    async def _push(self, number: InodeNumber, offset: int, data: bytes | memoryview) -> None:
        self._pushing = number
        try:
            await self._feed_pages(number, offset, data)
            self.fed_bytes += len(data)
        finally:
            self._pushing = None
            push_done, self._push_done = self._push_done, trio.Event()
            push_done.set()

    def _may_fill(self, inode: Inode) -> bool:
        file = self._dirty.get(inode.number)
        return (
            self._coherence.exclusive
            and (file is None or not file.bytes)
            and not self._handles.is_open_for_writing(inode.number)
            and self._handles.is_open(inode.number)
            and self._stopped.get(inode.number) != inode.changed
        )
