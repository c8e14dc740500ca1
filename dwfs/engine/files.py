"""Operations on open files: reads, writes, and the points at which data must be flushed.

A read returns the daemon's data, overlaid by in-flight data, overlaid by queued data. A write only buffers in memory,
unless the file or the mount is synchronous. Close waits for the data, unless the mount has exclusive access or a write
lease, and nothing of what the writer did has left it yet (dwfs.cache.journal). The local journal then has the data.
"""

import errno
import os
import stat
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import NO_LEASE, InodeNumber
from dwd.model.inode import Inode, without_privileges
from dwd.model.limits import FILE_BYTES_MAX
from dwd.statemachine.schema.commands import RemoveXattr, SetAttributes
from dwd.wire.messages import GetXattr
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import DirtyFile, WriteBuffer
from dwfs.cache.journal import Journal
from dwfs.cache.references import References
from dwfs.cache.times import atime_is_due
from dwfs.client.client import Client
from dwfs.client.operation_deadlines import restart_deadline
from dwfs.config import MountOptions
from dwfs.engine.appends import Appender
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import FileHandle, Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.journal_recorder import JournalRecorder
from dwfs.engine.kernel_notify import DropAttributes
from dwfs.engine.lost_locks import LostLocks
from dwfs.engine.orphans import Orphans
from dwfs.engine.page_cache import PageCache
from dwfs.engine.page_cache_fill import PageCacheFiller
from dwfs.engine.programs import Programs
from dwfs.engine.quotas import Quotas
from dwfs.engine.read_path import ReadPath
from dwfs.engine.sync import MountSync
from dwfs.engine.timestamps import stamp
from dwfs.engine.write_fences import WriteFences

_PRIVILEGES: Final = stat.S_ISUID | stat.S_ISGID
CAPABILITIES: Final = b"security.capability"
MAPPED: Final = -1  # in place of a write's flags: the kernel is writing back a page of a shared mapping


class Files:
    """Operations on file handles and file data."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        options: MountOptions,
        coherence: Coherence,
        inodes: Inodes,
        dirty: WriteBuffer,
        journal: Journal,
        recorder: JournalRecorder,
        flusher: Flusher,
        filler: PageCacheFiller,
        read_path: ReadPath,
        orphans: Orphans,
        references: References,
        handles: Handles,
        appender: Appender,
        pages: PageCache,
        lost: LostLocks,
        sync: MountSync,
        quotas: Quotas,
        fences: WriteFences,
        drop_attributes: DropAttributes,
    ) -> None:
        self._client = client
        self._options = options
        self._coherence = coherence
        self._inodes = inodes
        self._dirty = dirty
        self._journal = journal
        self._recorder = recorder
        self._flusher = flusher
        self._filler = filler
        self._read_path = read_path
        self._orphans = orphans
        self._references = references
        self._handles = handles
        self._appender = appender
        self.unstored_appends: Collection[InodeNumber] = appender.unstored  # files with data outside the write buffer
        self._pages = pages
        self.apply_truncate = pages.truncate
        self._lost_locks = lost
        self.programs = Programs(inodes, flusher)
        self.stale_sizes: set[InodeNumber] = set()  # an open may have begun before the kernel dropped their attributes
        self._quotas = quotas
        self._fences = fences
        self._drop_attributes = drop_attributes
        self._record_change = sync.changed
        self.maps_direct = False  # whether the kernel allows shared mappings of handles that use direct I/O
        self.updates_atime = options.atime and not options.read_only
        self._strict_atime = self.updates_atime and options.strict_atime

    async def execute(self, number: InodeNumber, flags: int, opener: int) -> int:
        """Open a file for execve(2) and return its handle."""
        await self._appender.wait_for_held(number)
        inode = await self.programs.prepare(number)
        fh = await self.open(number, flags, privileged=False, opener=opener)
        self.programs.started(fh, inode)
        return fh

    async def open(
        self,
        number: InodeNumber,
        flags: int,
        *,
        privileged: bool,
        opener: int = 0,
        is_member: Callable[[int], bool] = lambda _: True,
    ) -> int:
        """Open a file and return its handle. See `mode_to_set` for `is_member`."""
        await self.programs.check(number)
        if flags & os.O_ACCMODE != os.O_RDONLY:
            if self._inodes.was_read_only(number) or (not flags & os.O_TRUNC and self._inodes.may_be_sealed(number)):
                await self._inodes.get_to_write(number)
        elif self._handles.is_open_for_writing(number) and await self._is_sealed(number):
            self._handles.refused.add(number)  # an older mapping may have changed the kernel's pages
        if self._fences.are_raised and flags & (os.O_ACCMODE | os.O_TRUNC):
            await self._fences.check((number,))
        is_emptied = False
        if flags & os.O_TRUNC:
            with self._fences.admitted:
                is_emptied = await self._truncate_at_open(number, privileged, is_member)
        fh = self.opened(number, flags, opener)
        if is_emptied:
            self._handles.expose((number,))
        if flags & os.O_ACCMODE != os.O_RDONLY:
            if self.is_direct(fh):
                self._handles.file(fh).is_member = is_member
            await self._filler.wait_for_push(number)
        elif (file := self._dirty.get(number)) is None or not file.bytes:
            self._read_path.opened(fh, number)
        return fh

    async def _is_sealed(self, number: InodeNumber) -> bool:
        return self._inodes.may_be_sealed(number) and (await self._inodes.get(number)).is_sealed

    def opened(self, number: InodeNumber, flags: int, opener: int = 0) -> int:
        """Register an open file and return its handle."""
        self._references.opened(number)
        period = self._coherence.exclusive_period
        fh = self._handles.open_file(number, flags, durable=self._options.sync, opener=opener, exclusive_period=period)
        handle, is_mappable = self._handles.file(fh), flags & os.O_ACCMODE == os.O_RDWR
        if not period:
            handle.keeps_pages = self._coherence.leases.open(number) or self._pages.is_unchanged(number)
        if number in self.stale_sizes:
            handle.exclusive_period = 0
        if handle.append and handle.writes and (not is_mappable or (self.maps_direct and not period)):
            self._handles.make_direct(fh)  # the kernel neither splits its writes nor caches them at a stale size
        if self._handles.refused.take(number):
            handle.keeps_pages = False
        self._pages.opened(number, keeps_pages=handle.keeps_pages, is_mappable=is_mappable)
        return fh

    def reopen(self, number: InodeNumber, flags: int, opener: int, program: Inode | None) -> None:
        """Register a file that an earlier worker has opened, or started as a `program`. See `PageCache.inherit`."""
        self._references.opened(number)
        fh = self._handles.open_file(number, flags, durable=self._options.sync, opener=opener)
        self._handles.file(fh).was_closed = True
        self._handles.expose((number,))
        if program is not None:
            self.programs.started(fh, program)

    def created(self, number: InodeNumber, flags: int, opener: int = 0) -> int:
        """Register a file that an open has just created, and return its handle."""
        fh = self.opened(number, flags, opener)
        if not self._journal.defer_seal(number):
            self._handles.expose((number,))
        return fh

    def is_direct(self, fh: int) -> bool:
        """Return whether a file that was just opened must bypass the kernel's page cache."""
        return self._handles.file(fh).is_direct

    def keeps_cache(self, fh: int) -> bool:
        """Return whether the kernel may keep its cached pages of a file that was just opened."""
        # reads of cached pages would not update atime
        return self._handles.file(fh).keeps_pages and not self._strict_atime

    async def read(self, fh: int, offset: int, size: int) -> bytes | bytearray | memoryview:
        """Read from a file. The result is short only at end of file."""
        handle = self._handles.file(fh)
        if handle.has_lost_writes:
            self._hint_error(handle)
        self._pages.filled(handle.number, offset + size)
        if self._appender.unstored and handle.is_direct:
            await self._appender.wait_for_held(handle.number)
        # Other reads cannot wait, because they may have locked a page that the rest of the append needs.
        held_part = self._appender.unstored.get(handle.number)
        while True:
            file = self._dirty.get(handle.number)
            if file is not None and self._inodes.is_uncertain(handle.number):
                await self._flusher.wait_for_inflight(handle.number)
            completions = self._dirty.completions
            inode = await self._inodes.get(handle.number)
            if handle.atime_due and self.updates_atime:
                handle.atime_due = self._strict_atime
                self._update_atime(inode)
            read = self._read_program if handle.number in self.programs.running else self._read
            data = await read(fh, inode, offset, size)
            if file is None or completions == self._dirty.completions:
                if len(data) < size:
                    self._pages.filled(handle.number, FILE_BYTES_MAX)
                    if held_part is not None:
                        return held_part.extend_read(offset, bytes(data))[:size]
                return data
            restart_deadline()  # a write completed during the read: retry

    def needs_read_handler(self, handle: FileHandle) -> bool:
        """Return whether `read` has more to do for a handle than to return the stored data."""
        number, file = handle.number, self._dirty.get(handle.number)
        is_special = number in self._appender.unstored or number in self.programs.running or handle.has_lost_writes
        return is_special or (file is not None and file.bytes > 0) or (handle.atime_due and self.updates_atime)

    async def write(self, fh: int, offset: int, data: bytes, flags: int | None = None, thread: int = 0) -> int:  # noqa: C901, PLR0912, PLR0915 - a hot path
        """Write to a file. `flags` are the descriptor's current flags or MAPPED; None means those of the open."""
        handle = self._handles.file(fh)
        self._hint_error(handle)
        appends = handle.append if flags is None else flags != MAPPED and bool(flags & os.O_APPEND)
        if appends and self._appender.continues_held(fh, handle.number, offset):  # before any wait, or it is sent alone
            with self._appender.taking_held(handle.number) as start:
                return await self.write(fh, offset - len(start), start + data, flags, thread) - len(start)
        try:
            inode = await self._inodes.get_to_write(handle.number)
        except NamespaceRefusal:
            self._handles.refused.add(handle.number)  # the kernel's pages may have the data
            raise
        period = self._coherence.exclusive_period
        if offset + len(data) > FILE_BYTES_MAX:
            raise NamespaceRefusal(errno.EFBIG)
        if inode.mode & _PRIVILEGES:
            await self._drop_privileges(handle, inode)
        if inode.xattr_bytes and not 0 < handle.uncapped == period:
            await self._drop_capabilities(handle.number)
            handle.uncapped = period
        release_quota = None
        if inode.project:
            force = flags == MAPPED and handle.was_closed  # no close(2) may remain to report the error
            release_quota = await self._quotas.admit(inode, None if appends else offset, len(data), force=force)
        try:
            if not self._flusher.has_space(len(data)):
                await self._flusher.wait_for_space(len(data))
            if self._lost_locks.files:
                self._lost_locks.check_handle(fh)
            self._record_change()
            handle.is_unsynced = True
            if not handle.is_direct:
                self._pages.filled(handle.number, offset + len(data))
            # the kernel may not know the file's size
            if appends and not 0 < handle.exclusive_period == self._coherence.exclusive_period:
                await self._append(fh, inode, offset, data, thread)
            elif flags != MAPPED and (handle.is_direct or self._appender.held):
                await self._write_after_held_append(handle, inode, offset, data)
            elif self._buffer(handle, inode, offset, data) or (flags == MAPPED and not self._save_mapped(handle)):
                await self._flush_after_write(handle)
        finally:
            self._coherence.watch.changed((handle.number,))  # the appender may hold the data
            if release_quota is not None:
                release_quota()
        return len(data)

    async def _write_after_held_append(self, handle: FileHandle, inode: Inode, offset: int, data: bytes) -> None:
        await self._appender.send_held(handle.number)
        await self._complete_write(handle, must_flush=self._buffer(handle, inode, offset, data))

    async def _complete_write(self, handle: FileHandle, *, must_flush: bool) -> None:
        if handle.is_direct:  # before any other wait, during which a reply could expose the new size
            await self._pages.prepare_growth(handle.number)
        if must_flush:
            await self._flush_after_write(handle)

    async def _append(self, fh: int, inode: Inode, offset: int, data: bytes, thread: int) -> None:
        handle, appender = self._handles.file(fh), self._appender
        if appender.held:
            await appender.send_held(handle.number)
        end = appender.end_of(handle.number, len(data))
        if not handle.is_direct and end != offset:
            self._pages.misplaced(handle.number, handle.opener)
        if not (handle.is_direct or self._options.sync) and appender.hold(fh, handle.number, offset, data, thread):
            return
        if end is None:
            self._handles.expose((handle.number,))
            handle.atime_due = True
            await appender.append(inode, data, durable=handle.durable)
            await self._complete_write(handle, must_flush=False)
            self._hint_error(handle)
        elif end + len(data) > FILE_BYTES_MAX:
            raise NamespaceRefusal(errno.EFBIG)
        else:
            await self._complete_write(handle, must_flush=self._buffer(handle, inode, end, data))

    def _buffer(self, handle: FileHandle, inode: Inode, offset: int, data: bytes) -> bool:
        """Buffer a write; return whether it must be flushed, as the file is synchronous or the grant is exceeded."""
        number, journal, now = handle.number, self._journal, trio.current_time()
        is_granted, exclusive = self._flusher.is_granted(len(data)), self._coherence.exclusive
        lease = NO_LEASE if exclusive else self._coherence.leases.write(number)
        is_journaled = is_granted and not journal.replays and bool(exclusive or lease)
        if (file := self._dirty.get(number)) is not None:
            if file.is_journaled and not is_journaled:
                journal.seal_file(file, durable=False, now=now)
            elif not file.is_journaled and is_journaled:
                is_journaled = not len(file.waiting) and all(inflight.is_journaled for inflight in file.inflight_writes)
        if is_journaled:
            journal.before_write(inode, len(data))
        self._coherence.watch.changed((number,))
        file, growth = self._dirty.write(
            number, offset, data, now=now, mtime=stamp(), protection=inode.protection, realm=inode.realm
        )
        file.base = inode
        if is_journaled:
            file.lease, file.is_journaled = lease, True
            revision = self._inodes.cache.revision(number) or inode.changed
            journal.add_write(file, growth, revision, now, is_exposed=self._handles.is_exposed(number))
        else:
            self._handles.expose((number,))
            self._flusher.written()
        handle.atime_due = True
        return handle.durable or not is_granted

    async def _flush_after_write(self, handle: FileHandle) -> None:
        if handle.durable:
            await self._sync(handle)
        else:
            await self._flusher.flush_file(handle.number, durable=False)
            self._hint_error(handle)  # earlier writes may be lost too, so fsync also reports the error

    async def flush(self, fh: int, closer: int = 0) -> None:
        """Handle a close by a thread. It waits for the file's data, unless the journal will apply all of it at once."""
        handle = self._handles.file(fh)
        handle.was_closed, number = True, handle.number
        if self._appender.unstored:
            await self._appender.wait_for_held(number, closer)
        file = self._dirty.get(number)
        if self._options.flush_on_close and handle.writes:
            await self._flush_at_close(handle, closer, durable=True)
        elif file is not None and self._may_defer(file, handle):
            if handle.writes:
                handle.is_unsynced = False
                self._journal.closed(number, trio.current_time())
        elif self._recorder.is_on and self._recorder.syncs_closes and handle.is_unsynced:
            await self._flush_at_close(handle, closer, durable=True)
        elif file is not None:
            await self._flush_at_close(handle, closer, durable=False)
        self._hint_error(handle)

    async def _flush_at_close(self, handle: FileHandle, closer: int, *, durable: bool) -> None:
        with self._handles.interruptible_by(closer):
            await self._flusher.flush_file(handle.number, durable=durable, early=True)
        handle.is_unsynced &= not durable

    def to_change(self, fh: int) -> FileHandle:
        """Return the handle of a file whose extents will be changed. Raises EIO if the caller has lost a lock."""
        if self._lost_locks.files:
            self._lost_locks.check_handle(fh)
        self._record_change()
        handle = self._handles.file(fh)
        if handle.has_lost_writes:
            self._hint_error(handle)
        handle.is_unsynced = True
        self._handles.expose((handle.number,))
        return handle

    async def flush_all(self, number: InodeNumber) -> None:
        """Send everything written to a file so far. Raises as `Flusher.flush_file` does."""
        await self._appender.wait_for_held(number)
        await self._flusher.flush_file(number, durable=False)

    async def fsync(self, fh: int) -> None:
        """Return once the file's data, metadata and directory entry are durable."""
        await self._sync(self._handles.file(fh))

    def release(self, fh: int) -> None:
        """Release a handle whose last descriptor was closed."""
        handle = self._handles.close_file(fh)
        if handle.writes and not self._handles.is_open_for_writing(handle.number):
            if (file := self._dirty.unsaved.get(handle.number)) is not None:  # an asynchronous write
                self._save(file)
            self._journal.closed(handle.number, trio.current_time(), is_released=True)
        self.programs.closed(fh, handle.number)
        self._read_path.closed(fh, handle.number)
        self._pages.closed(handle.number)
        self._orphans.closed(handle.number)

    async def shown(self, inode: Inode) -> Inode:
        """Return a current inode as applications should see it. Raises Fault if the daemon is unavailable."""
        return self._inodes.shown(await self._after_pending_writes(inode))

    async def published(self, inode: Inode, thread: int = 0) -> Inode:
        """Return the same as `shown`, once the kernel has no stale pages that it would combine with it."""
        inode = await self._after_pending_writes(inode)
        shown = self._inodes.shown(inode)
        if not self._pages.may_reply(inode.number):
            await self._pages.prepare_reply(inode, shown, thread)
        return shown

    def published_at_once(self, inode: Inode) -> Inode | None:
        """Return the same as `published`, or None if that might have to wait."""
        if self.needs_waiting(inode.number) or inode.number in self._appender.unstored:
            return None
        return self._inodes.shown(inode)

    async def attributes(self, number: InodeNumber, thread: int = 0) -> Inode:
        """Return an inode's attributes for the kernel, which requests them on behalf of a thread."""
        if not self._coherence.exclusive:
            self._pages.record_getattr(number)
        return await self.published(await self._inodes.get(number), thread)

    def needs_waiting(self, number: InodeNumber) -> bool:
        """Return whether `published` may have to wait for an inode that is open or has dirty data."""
        return self._inodes.is_uncertain(number) or not self._pages.may_reply(number)

    async def _after_pending_writes(self, inode: Inode) -> Inode:
        if self._inodes.is_uncertain(inode.number) or inode.number in self._appender.unstored:
            await self._appender.wait_for_held(inode.number)
            await self._flusher.wait_for_inflight(inode.number)
            with suppress(NamespaceRefusal):  # a concurrent deletion must not fail a listing
                inode = await self._inodes.get(inode.number)
        return inode

    async def mode_without_privileges(self, number: InodeNumber) -> int | None:
        """Return a file's mode with setuid and setgid cleared, or None if there is nothing to clear."""
        mode = (await self._inodes.get(number)).mode
        return (
            None if stat.S_ISDIR(mode) or without_privileges(mode) == mode else stat.S_IMODE(without_privileges(mode))
        )

    async def mode_to_set(self, number: InodeNumber, mode: int | None, is_member: Callable[[int], bool]) -> int | None:
        """Return the mode to set for a truncate, chown or chmod to `mode`; None leaves it unchanged.

        `is_member` tests whether the caller belongs to a group. As on a local file system, a caller outside the file's
        group clears setgid. Neither the kernel nor the daemon does this if the group has no execute permission.
        """
        return _mode_to_set(await self._inodes.get(number), mode, is_member)

    async def prepare_truncate(self, number: InodeNumber, size: int) -> None:
        """Prepare for a truncate: discard dirty data beyond `size` and wait for in-flight writes.

        Dirty data is flushed first, unless nothing is stored and nothing will remain. The file may have been closed
        already, and until the daemon truncates it, it would otherwise have only a part of that data.
        """
        await self._prepare_truncate(await self._inodes.get_stored(number), size)

    async def _prepare_truncate(self, inode: Inode, size: int) -> None:
        await self._filler.stop(inode)
        if inode.number in self._appender.held:
            await self._appender.send_held(inode.number)
            inode = await self._inodes.get(inode.number)
        number, file = inode.number, self._dirty.get(inode.number)
        if file is not None and file.end > size and (size or inode.size or file.inflight_writes or file.positions):
            await self._flusher.flush_file(number, durable=False)
        self._dirty.truncate(number, size)
        await self._flusher.wait_for_inflight(number)

    async def prepare_times(self, number: InodeNumber, *, atime: bool, mtime: bool) -> None:
        """Prepare to set timestamps: discard pending ones and wait for in-flight writes that could carry them."""
        if self._appender.held:
            await self._appender.send_held(number)
        self._dirty.discard_times(number, atime=atime, mtime=mtime)
        await self._flusher.wait_for_inflight(number, unless_journaled=True)

    def _may_defer(self, file: DirtyFile, handle: FileHandle) -> bool:
        """Return whether other mounts will see a closed file whole although its data has not been sent."""
        if not (self._coherence.exclusive or self._coherence.leases.to_write(file.number)):
            return False
        if not (file.bytes and handle.writes):
            return self._coherence.exclusive or file.is_all_journaled
        # During an fsync, the file stays open: this is the close of a duplicate, as in a child process before exec.
        stays_open = handle.syncs > 0 and not len(file.waiting)
        return file.is_all_journaled and (
            stays_open or (not self._handles.is_exposed(file.number) and self._save(file))
        )

    def _save_mapped(self, handle: FileHandle) -> bool:
        """Like `_save`, for the changed pages of a mapping, unless the close of its descriptor is still to come."""
        file = self._dirty.get(handle.number)
        return not handle.was_closed or file is None or self._save(file)

    def _save(self, file: DirtyFile) -> bool:
        """Record a closed file's data in the local journal; return False if the daemon must get it instead."""
        is_discarded = self._references.is_orphan(file.number) and not self._coherence.has_trash
        return is_discarded or self._recorder.save_file(file)

    async def _truncate_at_open(self, number: InodeNumber, privileged: bool, is_member: Callable[[int], bool]) -> bool:  # noqa: FBT001
        """Empty a file; return whether the daemon had to do that."""
        inode = await self._inodes.get_stored(number)
        if inode.is_sealed:
            inode = await self._inodes.get_to_write(number)
        await self._prepare_truncate(inode, 0)
        if not inode.size:  # a write may have completed in the meantime
            inode = await self._inodes.get(number)
        if inode.size or inode.mode & _PRIVILEGES:
            await self.prepare_times(number, atime=False, mtime=True)
            mode = _mode_to_set(inode, None, is_member)
            with self._flusher.following.emptying(number):
                change = SetAttributes(number, mode=mode, size=0, privileged=privileged)
                await self.apply_truncate(number, partial(self._inodes.change, change))
        else:
            self._dirty.touch(number, mtime=stamp(), realm=inode.realm)
            self._flusher.written()
        self._handles.torn.pop(number, None)
        self._record_change()
        return bool(inode.size)

    async def _read_program(self, fh: int, inode: Inode, offset: int, size: int) -> bytes | bytearray | memoryview:
        await self.programs.check(inode.number)  # a read may start filling the page cache
        data = await self._read(fh, inode, offset, size)
        await self.programs.check(inode.number)
        return data

    async def _read(self, fh: int, inode: Inode, offset: int, size: int) -> bytes | bytearray | memoryview:
        file = self._dirty.get(inode.number)
        if file is not None and not file.bytes:
            file = None  # only timestamps are pending
        end = min(offset + size, inode.size if file is None else max(inode.size, file.end))
        if end <= offset:
            return b""
        stored = min(end, inode.size) if inode.allocated else 0  # a file with nothing allocated is one hole
        if file is None:
            return await self._read_path.read(fh, inode, offset, end - offset) if stored else bytes(end - offset)
        target = bytearray(end - offset)
        if stored > offset and not file.covers(offset, end):
            base = await self._client.read(inode.number, offset, stored - offset)
            target[: len(base)] = base
            if len(base) < stored - offset:  # another mount has truncated the file
                del target[max(len(base), file.end - offset) :]
        file.overlay(target, offset)
        return target

    def _update_atime(self, inode: Inode) -> None:
        shown, now = self._inodes.shown(inode), stamp()
        if self._strict_atime or atime_is_due(shown.atime, shown.mtime, shown.ctime, now):
            self._dirty.touch(inode.number, atime=now, realm=inode.realm)
            self._flusher.written()

    async def _drop_privileges(self, handle: FileHandle, inode: Inode) -> None:
        """Clear setuid and setgid on write, so that the writer cannot gain the program's privileges.

        A writer outside the file's group always clears setgid. The kernel does that itself, except for direct I/O.
        """
        mode = without_privileges(inode.mode)
        if handle.is_member is not None and mode & stat.S_ISGID and not handle.is_member(inode.gid):
            mode &= ~stat.S_ISGID
        if mode == inode.mode:
            return
        await self._inodes.change(SetAttributes(inode.number, mode=stat.S_IMODE(mode)))
        await self._drop_attributes((inode.number,))

    async def _drop_capabilities(self, number: InodeNumber) -> None:
        """Remove file capabilities: the kernel checks only on the first write, and another mount may add some."""
        try:
            await self._client.call(GetXattr(number, CAPABILITIES))  # a read, so it needs no log entry
            await self._inodes.change(RemoveXattr(number, CAPABILITIES))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENODATA:
                raise

    async def _sync(self, handle: FileHandle) -> None:
        if self._appender.held:
            await self._appender.send_held(handle.number)
        handle.syncs += 1
        try:
            await self._flusher.flush_file(handle.number, durable=True, early=True)
        finally:
            handle.syncs -= 1
        handle.is_unsynced = False
        self._report_error(handle)

    def _report_error(self, handle: FileHandle) -> None:
        self._raise_error(handle, self._handles.take_error(handle))

    def _hint_error(self, handle: FileHandle) -> None:
        self._raise_error(handle, self._handles.hint_error(handle))

    @staticmethod
    def _raise_error(handle: FileHandle, error_number: int) -> None:
        if error_number:
            raise NamespaceRefusal(error_number, f"data written to inode {handle.number} could not be stored")


def _mode_to_set(inode: Inode, mode: int | None, is_member: Callable[[int], bool]) -> int | None:
    if inode.is_directory or not inode.mode & stat.S_ISGID or is_member(inode.gid):
        return mode
    return stat.S_IMODE(without_privileges(inode.mode) if mode is None else mode) & ~stat.S_ISGID
