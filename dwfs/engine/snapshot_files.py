"""The read-only tree below a .snapshots directory. Only the kernel caches its data (ADR 41)."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TypeVar

import attrs
from msgspec.structs import replace

from dwd.model.cluster_version import TRASH
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX, NAME_BYTES_MAX
from dwd.model.mount_audit import UNRECORDED, Action
from dwd.model.upload_names import is_upload_area
from dwd.wire import messages as wire
from dwfs.cache.kernel_names import FIRST_ALIAS, DirectoryNames
from dwfs.cache.known_links import Name
from dwfs.client.client import Client
from dwfs.client.replies import expect
from dwfs.client.snapshot_clients import Snapshot, SnapshotClients
from dwfs.engine.auditor import Auditor, Caller
from dwfs.engine.old_access import SnapshotView

_MODE: Final = stat.S_IFDIR | 0o555
_ANNOUNCEMENTS_MAX: Final = 3  # a reconnect or a move of the partition voids one

_T = TypeVar("_T")


@attrs.frozen(eq=False)
class SnapshotFile:
    """An inode in a snapshot, or without a snapshot the .snapshots directory itself."""

    top: InodeNumber  # the current directory that has the .snapshots
    snapshot: Snapshot | None
    inode: Inode
    name: bytes
    parent: "SnapshotFile | None" = None

    def child(self, name: bytes, inode: Inode) -> "SnapshotFile":
        """Return an entry of this directory."""
        return SnapshotFile(self.top, self.snapshot, inode, name, self)

    def links(self) -> Iterator[tuple[InodeNumber, InodeNumber, bytes]]:
        """Yield the inode, directory and name of each step up to `top`."""
        file = self
        while file.parent is not None and file.parent.snapshot is not None:
            yield file.inode.number, file.parent.inode.number, file.name
            file = file.parent


@attrs.frozen
class SnapshotFiles:
    """The queries. They raise DwError."""

    _client: Client
    _clients: SnapshotClients
    _auditor: Auditor
    _current_names: DirectoryNames

    def view(self, file: SnapshotFile, caller: Caller) -> SnapshotView:
        """Return the means to find the whole path of a file in a snapshot."""

        def hint(directory: InodeNumber) -> Name | None:
            below = ((parent, name) for number, parent, name in file.links() if number == directory)
            link = next(below, None) or self._current_names.name_of(directory)
            return None if link is None or link[0] >= FIRST_ALIAS else (InodeNumber(link[0]), link[1])

        async def call(request: wire.Request) -> wire.Reply:
            if isinstance(request, wire.ReadDirectory) and self._auditor.is_active:
                await self._call(file, wire.Access(Action.RESUME, caller.uid, caller.pid, request.number), caller)
            return await self._call(file, request, caller)

        assert file.snapshot is not None
        return SnapshotView(file.snapshot.id, call, hint)

    async def directory_in(self, number: InodeNumber, name: bytes) -> SnapshotFile | None:
        """Return the .snapshots of a current directory, which has none until a snapshot contains it."""
        if not (versions := await self._versions(number)):
            return None
        inode = replace(versions[-1][2], mode=_MODE, links=1, size=len(versions), xattr_bytes=0)
        return SnapshotFile(number, None, inode, name)

    async def _versions(self, number: InodeNumber) -> tuple[tuple[str, int, Inode], ...]:
        if self._client.version < TRASH:
            return ()
        return expect(await self._client.call(wire.ListSnapshots(number)), wire.SnapshotVersions).versions

    async def _roots(self, directory: SnapshotFile) -> list[SnapshotFile]:
        return [
            SnapshotFile(directory.top, Snapshot(name, snapshot_id), inode, name.encode(), directory)
            for name, snapshot_id, inode in await self._versions(directory.top)
        ]

    async def lookup(self, directory: SnapshotFile, name: bytes, caller: Caller) -> SnapshotFile | None:
        """Return an entry, or None."""
        if len(name) > NAME_BYTES_MAX:
            raise NamespaceRefusal(errno.ENAMETOOLONG)
        if directory.snapshot is None:
            return next((root for root in await self._roots(directory) if root.name == name), None)
        inode = expect(await self._call(directory, wire.Lookup(directory.inode.number, name), caller), wire.Found).inode
        return None if inode is None else directory.child(name, inode)

    async def page(self, directory: SnapshotFile, cookie: int, caller: Caller) -> tuple[list[SnapshotFile], int | None]:
        """Return the entries after a cookie, and the cookie that continues the listing, or None."""
        if directory.snapshot is None:
            return await self._roots(directory), None
        request = wire.ReadDirectory(directory.inode.number, cookie, DIRECTORY_PAGE_ENTRIES_MAX)
        page = expect(await self._call(directory, request, caller), wire.Entries)
        shown = (entry for entry in page.entries if not is_upload_area(entry.name, entry.inode))
        following = None if page.complete or not page.entries else page.entries[-1].cookie
        return [directory.child(entry.name, entry.inode) for entry in shown], following

    async def read(self, file: SnapshotFile, offset: int, length: int, caller: Caller) -> memoryview:
        """Return file data."""
        return await self._audited(file, caller, lambda client: client.read(file.inode.number, offset, length))

    async def seek(self, file: SnapshotFile, offset: int, whence: int, caller: Caller) -> int:
        """Return the next offset with data (SEEK_DATA) or a hole (SEEK_HOLE)."""
        if not 0 <= offset < file.inode.size:
            raise NamespaceRefusal(errno.ENXIO)
        while True:
            run = expect(await self._call(file, wire.FindData(file.inode.number, offset), caller), wire.DataRun)
            if whence == os.SEEK_DATA and run.start == run.end:
                raise NamespaceRefusal(errno.ENXIO)
            if whence == os.SEEK_DATA:
                return run.start
            if run.start != offset or run.complete:
                return run.end if run.start == offset else offset
            offset = run.end

    async def xattr(self, file: SnapshotFile, name: bytes, caller: Caller) -> bytes:
        """Return the value of an extended attribute."""
        if not file.inode.xattr_bytes:
            raise NamespaceRefusal(errno.ENODATA)
        if name.startswith(b"user."):
            await self.announce(file, Action.GETXATTR, caller)
        return expect(await self._call(file, wire.GetXattr(file.inode.number, name), caller), wire.Value).value

    async def xattrs(self, file: SnapshotFile, caller: Caller) -> list[bytes]:
        """Return the names of the extended attributes that the caller may see."""
        if not file.inode.xattr_bytes:
            return []
        names = expect(await self._call(file, wire.ListXattrs(file.inode.number), caller), wire.Names).names
        return [name for name in names if caller.uid == 0 or not name.startswith(b"trusted.")]

    async def announce(self, file: SnapshotFile, action: Action, caller: Caller) -> None:
        """Have an access recorded if the volume audits its mounts."""
        if self._auditor.is_active and file.snapshot is not None:
            await self._call(file, self._access(file, action, caller), caller)

    def _access(self, file: SnapshotFile, action: Action, caller: Caller) -> wire.Access:
        links = (*file.links(), *self._auditor.links.upward(file.top))
        return wire.Access(action, caller.uid, caller.pid, file.inode.number, links=links)

    async def _call(self, file: SnapshotFile, request: wire.Request, caller: Caller) -> wire.Reply:
        return await self._audited(file, caller, lambda client: client.call(request))

    async def _audited(self, file: SnapshotFile, caller: Caller, call: Callable[[Client], Awaitable[_T]]) -> _T:
        assert file.snapshot is not None
        async with self._clients.use(file.snapshot) as client:
            for _ in range(_ANNOUNCEMENTS_MAX):
                try:
                    return await call(client)
                except NamespaceRefusal as refusal:
                    if refusal.number != UNRECORDED:
                        raise
                await client.call(self._access(file, Action.RESUME, caller))
            return await call(client)
