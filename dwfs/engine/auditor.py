"""The mount's side of auditing: it announces each access, and waits until the daemon has recorded it (ADR 54).

A handle stays authorized until its grant expires, the policy changes or the connection is lost. Its cached pages are
then dropped, and its next use is announced again.
"""

import errno
import math
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple, Protocol

import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.limits import NAME_BYTES_MAX
from dwd.model.mount_audit import Action, AuditPolicy
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.messages import Access, Accessed, FindData, GetXattr, Read, ReadDirectory
from dwfs.cache.change_watch import ChangeWatch
from dwfs.cache.known_links import KnownLinks, Name
from dwfs.cache.names import NameCache
from dwfs.cache.references import References
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.replies import expect
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.handles import DirectoryHandle, FileHandle, Handles
from dwfs.engine.leases import boot_clock

_POLL_S: Final = 0.5
_RECENT_MAX: Final = 1024
_CREATION_S: Final = 10.0  # for this long, a creator sets the attributes of its file without further records


class Caller(Protocol):
    """The process behind a request."""

    @property
    def uid(self) -> int:
        """Its file system user id."""

    @property
    def pid(self) -> int:
        """Its thread id."""


class _Process(NamedTuple):
    uid: int
    pid: int


class Auditor:
    """The announcements of one mount. Callers skip it unless `is_active` is set."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        names: NameCache,
        client: Client,
        handles: Handles,
        references: References,
        disk: DiskCache,
        watch: ChangeWatch,
        drop_pages: Callable[[InodeNumber], Awaitable[None]],
    ) -> None:
        self._client, self._handles, self._references, self._disk = client, handles, references, disk
        self._names, self._watch, self._drop_pages = names, watch, drop_pages
        self.is_active = False
        self.links = KnownLinks()
        self._generation = 0
        self._changed = Wakeup()
        self._nursery: trio.Nursery | None = None
        self._refused: dict[InodeNumber, list[Call]] = {}  # the reads that wait for one announcement
        self._creators: BoundedMap[InodeNumber, tuple[_Process, float]] = BoundedMap(_RECENT_MAX)
        self._xattr_readers: BoundedMap[InodeNumber, _Process] = BoundedMap(_RECENT_MAX)

    def set_policy(self, policy: AuditPolicy | None) -> None:
        """Follow the policy of a new connection, or a changed one."""
        if policy is not None and not self.is_active:
            for parent, name, number in self._names.entries():
                if self._references.lookups(number):
                    self.links.add(number, (parent, name))
                    self.links.moved.add(number)
        self.is_active, self._generation = policy is not None, self._generation + 1
        self._creators.clear()
        self._watch.all_changed()
        if policy is None:
            self.links = KnownLinks()
            return
        if policy.is_protected:
            self._disk.forbid("the disk cache is disabled, because the volume has protected files")
        for handle in self._handles.all():
            handle.authorized_until = 0.0
        self._changed.set()

    async def run(self) -> None:
        """Drop the pages of handles that are no longer authorized, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await run_loop("audit-expiry", self._expire)

    async def _expire(self) -> None:
        with trio.move_on_after(_POLL_S) if self.is_active else trio.CancelScope():
            await self._changed.wait()
        now, is_connected, expired = boot_clock(), self._client.is_connected, set[InodeNumber]()
        for handle in self._handles.all() if self.is_active else ():
            if handle.authorized_until is not None and not (is_connected and now < handle.authorized_until):
                handle.authorized_until = None
                if isinstance(handle, FileHandle):
                    expired.add(handle.number)
        self._watch.changed(expired)
        for number in expired:
            await self._drop_pages(number)

    async def announce(
        self,
        action: Action,
        caller: Caller,
        number: InodeNumber,
        name: bytes = b"",
        target: Name | None = None,
        *,
        writes: bool = False,
    ) -> float:
        """Have an access recorded, and return until when it is authorized. Raises as `Client.call` does."""
        if max(len(name), len(target[1]) if target else 0) > NAME_BYTES_MAX:
            raise NamespaceRefusal(errno.ENAMETOOLONG)
        links = (*self.links.upward(number), *(self.links.upward(target[0]) if target else ()))
        moved = self.links.moved.intersection(link[0] for link in links)
        request = Access(action, caller.uid, caller.pid, number, name, target, links, writes, bool(moved))
        generation, began = self._generation, boot_clock()
        valid_s = expect(await self._client.call(request), Accessed).valid_s
        if self._client.gate.is_open:
            self.links.moved.clear()
        else:
            self.links.moved -= moved
        return began + valid_s if generation == self._generation else 0.0

    async def open(self, caller: Caller, number: InodeNumber, flags: int) -> float:
        """Announce the open of a file. If its name is unknown, ESTALE makes the kernel look it up again."""
        if number not in self.links:
            self.links.add(number, None)
            raise NamespaceRefusal(errno.ESTALE, "the file's name is needed for the audit log")
        return await self.announce(Action.OPEN, caller, number, writes=bool(flags & (os.O_ACCMODE | os.O_TRUNC)))

    def created(self, caller: Caller, number: InodeNumber, authorized_until: float) -> None:
        """Record who has created a file."""
        self._creators[number] = _Process(caller.uid, caller.pid), min(authorized_until, boot_clock() + _CREATION_S)

    async def set_attributes(self, action: Action, caller: Caller, number: InodeNumber) -> None:
        """Announce a change of attributes, unless it completes the caller's creation of the file."""
        creator, until = self._creators.get(number, (None, 0.0))
        if creator != (caller.uid, caller.pid) or boot_clock() >= until:
            await self.announce(action, caller, number)

    async def read_xattr(self, caller: Caller, number: InodeNumber) -> None:
        """Announce the read of an extended attribute."""
        await self.announce(Action.GETXATTR, caller, number)
        self._xattr_readers[number] = _Process(caller.uid, caller.pid)

    def authorized_until(self, handle: FileHandle) -> float:
        """Return until when a handle may be read without another announcement."""
        return (handle.authorized_until or -math.inf) if self.is_active else math.inf

    async def use(self, fh: int) -> None:
        """Announce the use of a handle that is no longer authorized."""
        handle = self._handles.either(fh)
        if boot_clock() >= (handle.authorized_until or 0.0) or not self._client.is_connected:
            await self._resume(handle)

    async def _resume(self, handle: FileHandle | DirectoryHandle) -> None:
        caller, writes = _Process(handle.uid, handle.opener), isinstance(handle, FileHandle) and handle.writes
        action = Action.RESUME if isinstance(handle, FileHandle) else Action.OPENDIR
        handle.authorized_until = await self.announce(action, caller, handle.number, writes=writes)

    def forgotten(self, numbers: Iterable[InodeNumber]) -> None:
        """Drop the names of those inodes that the kernel no longer refers to."""
        for number in numbers:
            if not self._references.lookups(number):
                self.links.forget(number)

    def retry(self, call: Call) -> bool:
        """Announce and repeat a read that the daemon has no record of. Return False for a prefetch."""
        request = call.request
        if self._nursery is None or not (
            isinstance(request, Read | FindData | GetXattr) or type(request) is ReadDirectory
        ):
            return False
        call.is_held = True
        if request.number not in self._refused:
            self._nursery.start_soon(self._retry, call, request.number)
        self._refused.setdefault(request.number, []).append(call)
        return True

    async def _retry(self, call: Call, number: InodeNumber) -> None:
        try:
            if isinstance(call.request, GetXattr) and number in self._xattr_readers:
                await self.read_xattr(self._xattr_readers[number], number)
            else:
                await self._resume_any(number, is_listing=isinstance(call.request, ReadDirectory))
        except DwError as failure:
            for refused in self._refused.pop(number):
                if refused.table is not None:
                    refused.table.abandon(refused, failure)
        else:
            for refused in self._refused.pop(number):
                refused.release()

    async def _resume_any(self, number: InodeNumber, *, is_listing: bool) -> None:
        handles = [handle for handle in self._handles.all() if handle.number == number]
        if handles:
            await self._resume(max(handles, key=lambda handle: handle.authorized_until or 0.0))
        elif is_listing:  # for the mount's own purposes
            await self.announce(Action.OPENDIR, _Process(os.geteuid(), os.getpid()), number)
        else:
            raise NamespaceRefusal(errno.EACCES, "an audited file can be read only while it is open")
