"""Coherence of the kernel's page cache for open files that other mounts change (ADR 40).

For each open file, the mount records a revision that none of the kernel's pages predate. When the file has another
revision, the pages are dropped: before its attributes are returned, after a lock is granted, and otherwise within about
a second, since a mapping is read without any request. An open drops the pages of a closed file, unless a
lease shows that its content has not changed since that revision.

Three properties of the kernel shape the order of these steps:

- It drops the pages itself when a reply changes the size or mtime, but only after it has exposed the new size. Another
  reader can then see the zeros that follow the old end of file in the last page.
- Dropping pages makes it ignore the attributes of all replies in progress, although stat(2) still reports them.
- A notification can raise the size without a reply.

Growth past a cached last page is therefore published by dropping the pages and then raising the size.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import islice
from typing import Final

import attrs
import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.outcomes import Done
from dwd.system.runtime.background import Attempt, run_loop
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import INODES_MAX, SPECULATIVE
from dwfs.client.operation_deadlines import SuspendedDeadline
from dwfs.client.waits import acquire_interruptibly
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes

_POLL_S: Final = 0.5
_RAISE_S_MAX: Final = 1.0  # after raising the size, the kernel can wait for a page that a truncate holds up
_RECENT_DROP_S: Final = 0.05  # a reply this soon after a drop may belong to a request that the kernel sent before it


@attrs.define(eq=False)
class _OpenFile:
    """What the kernel has cached of one open file."""

    number: InodeNumber
    shown: Inode | None  # the attributes that it last received
    revision: int  # no cached page is older
    period: int  # Coherence.period during which that was true; no other mount changes the file within a period
    has_pages: bool
    has_last_page: bool  # a cached page may extend beyond the end of the file
    was_filled: bool = False  # the kernel has cached a page since the file was opened
    may_be_dirty: bool = False  # it was opened for reading and writing, so it may have a writable shared mapping
    misplaced_by: int | None = None  # the thread whose append is cached at the wrong offset
    is_truncating: bool = False
    raised: trio.Event | None = None  # set once the latest notification of its size has returned
    lock: trio.Lock | None = None
    getattr_at: float = -math.inf  # when the kernel last requested the attributes
    dropped_at: float = -math.inf


class PageCache:
    """The state of the kernel's pages of open files."""

    def __init__(
        self,
        *,
        coherence: Coherence,
        inodes: Inodes,
        handles: Handles,
        drop_pages: Callable[[InodeNumber], Awaitable[None]],
    ) -> None:
        self._coherence = coherence
        self._inodes = inodes
        self._handles = handles
        self._drop_pages = drop_pages
        self.raise_size: Callable[[InodeNumber, int], Awaitable[None]] = _without_kernel
        self._files: dict[InodeNumber, _OpenFile] = {}
        self._closed: dict[InodeNumber, int] = {}  # the revision of each closed file that has pages, oldest first

    async def run(self) -> None:
        """Revalidate the files whose attributes the kernel is not requesting, until cancelled."""
        await run_loop("page-revalidation", self._revalidate_unwatched)

    async def _revalidate_unwatched(self) -> None:
        await trio.sleep(_POLL_S)
        for number in [number for number, file in self._files.items() if self._is_unwatched(number, file)]:
            with Attempt("page-revalidation"):
                await self._refresh(number, if_unwatched=True)

    def is_unchanged(self, number: InodeNumber) -> bool:
        """Return whether the pages that a closed file has left in the kernel are known to be current."""
        known = self._inodes.known(number) if number in self._closed else None
        return known is not None and (known.content or known.changed) <= self._closed[number]

    def opened(self, number: InodeNumber, *, keeps_pages: bool, is_mappable: bool) -> None:
        """Record an open. The kernel keeps the file's pages only if they are current."""
        file = self._files.get(number)
        if file is None:
            self._closed.pop(number, None)
            known, period = self._inodes.last_seen(number), self._coherence.period(number)
            revision = 0 if known is None else known.changed
            file = self._files[number] = _OpenFile(number, known, revision, period, keeps_pages, keeps_pages)
        file.may_be_dirty |= is_mappable

    def inherit(self, number: InodeNumber, *, is_mappable: bool) -> None:
        """Record a file that an earlier worker has opened. Its pages are of unknown age."""
        unknown = _OpenFile(number, None, 0, 0, has_pages=True, has_last_page=True, was_filled=True)
        self._files.setdefault(number, unknown).may_be_dirty |= is_mappable

    def closed(self, number: InodeNumber) -> None:
        """Record that a handle was closed."""
        if self._handles.is_open(number):
            return
        file = self._files.pop(number)
        if file.has_pages and file.revision < SPECULATIVE and not self._coherence.exclusive:
            if len(self._closed) >= INODES_MAX:
                self._closed = dict(islice(self._closed.items(), INODES_MAX // 2, None))
            self._closed[number] = file.revision

    def filled(self, number: InodeNumber, end: int) -> None:
        """Record that the kernel is caching pages of a file up to an offset."""
        file = self._files[number]
        file.has_pages = file.was_filled = True
        if file.shown is None or end > file.shown.size:
            file.has_last_page = True

    def record_getattr(self, number: InodeNumber) -> None:
        """Record that the kernel is requesting an inode's attributes."""
        if (file := self._files.get(number)) is not None:
            file.getattr_at = trio.current_time()

    def is_current(self, number: InodeNumber) -> bool:
        """Return whether no other mount can have changed a file since the kernel cached its pages."""
        file = self._files.get(number)
        return file is None or 0 != file.period == self._coherence.period(number)

    def may_reply(self, number: InodeNumber) -> bool:
        """Return whether the kernel may receive a file's attributes without `prepare_reply`."""
        file = self._files.get(number)
        return file is None or (self.is_current(number) and not (file.lock is not None and file.lock.locked()))

    async def truncate(self, number: InodeNumber, change: Callable[[], Awaitable[Done]]) -> Done:
        """Apply a change that sets a file's size, which no concurrent reply may raise again."""
        if (file := self._files.get(number)) is None:
            return await change()
        file.is_truncating = True  # the kernel allows one at a time
        try:
            if file.raised is not None:
                with trio.move_on_after(_RAISE_S_MAX):
                    await file.raised.wait()
            done = await change()
        finally:
            file.is_truncating = False
        file.shown = done.inodes[0]
        return done

    async def prepare_reply(self, stored: Inode, shown: Inode, thread: int) -> None:
        """Drop stale pages as far as necessary before the kernel receives the attributes `shown`.

        A concurrent write makes the kernel ignore the reply, and so keep a misplaced append. Only the appending thread
        itself can rely on the kernel to drop that.
        """
        file = self._files.get(stored.number)
        if file is None:
            return
        async with _locked(file):
            if self._coherence.exclusive and self.is_current(file.number):
                return
            before, file.shown = file.shown, shown
            grows = before is None or shown.size > before.size
            is_ignored = trio.current_time() - file.dropped_at < _RECENT_DROP_S
            is_known = shown.size > stored.size and self._handles.is_written_through_cache(stored.number)
            if grows and shown.size and not is_known and (file.has_last_page or is_ignored):
                await self._drop(file, stored)
                await self._publish_size(file, shown)
            elif not file.has_pages or file.revision == stored.changed:
                self._validate(file, stored)
            elif file.misplaced_by not in {None, thread} or (
                before is not None and _enforced(before) == _enforced(shown)
            ):
                await self._drop(file, stored)

    async def prepare_growth(self, number: InodeNumber) -> None:
        """Drop a cached last page before the reply to a direct write raises the size past it."""
        file = self._files[number]
        if file.was_filled or self._handles.is_cached(number):
            async with _locked(file):  # which also waits for a drop in progress
                if file.has_last_page:
                    await self._drop(file, None)

    def misplaced(self, number: InodeNumber, thread: int) -> None:
        """Record that the kernel has cached an append at another offset than the file has it."""
        file = self._files[number]
        file.revision = file.period = 0
        file.misplaced_by = thread

    async def refresh(self, number: InodeNumber) -> None:
        """Drop a file's pages if another mount has changed it. Raises Fault if the daemon is unavailable."""
        if not self.is_current(number):
            await self._refresh(number, if_unwatched=False)

    async def write_back(self, number: InodeNumber) -> None:
        """Make the kernel write the pages that were modified through a mapping."""
        file = self._files.get(number)
        if file is not None and file.may_be_dirty and file.has_pages:
            async with _locked(file):
                await self._drop(file, None)

    def _is_unwatched(self, number: InodeNumber, file: _OpenFile) -> bool:
        return file.has_pages and trio.current_time() - file.getattr_at >= _POLL_S and not self.is_current(number)

    async def _refresh(self, number: InodeNumber, *, if_unwatched: bool) -> None:
        file = self._files.get(number)
        if file is None or not (file.has_pages or file.lock is not None or self._coherence.period(number)):
            return
        inode = await self._inodes.get(number)
        async with _locked(file):
            if not file.has_pages or file.revision == inode.changed:
                self._validate(file, inode)
            elif not if_unwatched or self._is_unwatched(number, file):
                await self._drop(file, inode)

    async def _drop(self, file: _OpenFile, stored: Inode | None) -> None:
        """Drop a file's pages. Those read afterwards are at least as new as `stored`."""
        self._coherence.watch.changed((file.number,))  # a native read would cache pages without `filled`
        if file.has_pages:
            file.has_pages = file.has_last_page = False
            file.misplaced_by = None
            with SuspendedDeadline():  # the kernel first writes the pages that were modified through a mapping
                await self._drop_pages(file.number)
            file.dropped_at = trio.current_time()
        if stored is not None:
            self._validate(file, stored)

    async def _publish_size(self, file: _OpenFile, shown: Inode) -> None:
        """Raise the size unless the file has shrunk. The kernel discards a stale reply, but not a notification."""
        try:
            current = self._inodes.shown(await self._inodes.get(file.number))
        except NamespaceRefusal:  # a concurrent deletion must not fail a listing
            return
        if current.size < shown.size:
            file.shown = current
        elif file.shown is shown and not file.is_truncating:
            file.raised = trio.Event()
            try:
                await self.raise_size(file.number, shown.size)
            finally:
                file.raised.set()
            file.dropped_at = trio.current_time()

    def _validate(self, file: _OpenFile, stored: Inode) -> None:
        if file.misplaced_by is not None:  # appended while the pages were being dropped
            return
        file.revision = stored.changed
        if self._inodes.known(stored.number) == stored:
            file.period = self._coherence.period(stored.number)


async def _without_kernel(_number: InodeNumber, _size: int) -> None:
    """Return at once, because only the kernel caches a size."""


@asynccontextmanager
async def _locked(file: _OpenFile) -> AsyncIterator[None]:
    if file.lock is None:
        file.lock = trio.Lock()
    with SuspendedDeadline():  # as for the drop that may be in progress
        await acquire_interruptibly(file.lock)
    try:
        yield
    finally:
        file.lock.release()


def _enforced(inode: Inode) -> tuple[int, ...]:
    """Return the attributes that the kernel acts on, and so must not miss."""
    return inode.size, inode.mtime, inode.mode, inode.uid, inode.gid
