"""Path-level access to a volume on behalf of a user.

For a mount, the kernel resolves paths, checks permissions and counts references. This module does the same for the
gateway. Every change is durable when its method returns. Failures are NamespaceRefusal with the errno that the system
call would give, or a Fault if the daemon is unavailable.
"""

import errno
import os
import stat
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import Final

import attrs

from dwd.model.cluster_version import GROWING_DOWNLOADS
from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX, INLINE_BYTES_MAX
from dwd.model.upload_names import is_upload_area
from dwd.model.validation import PATH_DEPTH_MAX, InvalidInput, Reason, VolumePath
from dwd.statemachine.namespace.acl import ACCESS, DEFAULT, Acl, decode_acl, permits
from dwd.statemachine.schema.commands import MakeNode, Rename
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.wire.messages import (
    DataRun,
    Entries,
    FindOldData,
    Found,
    GetXattr,
    Lookup,
    Read,
    ReadDirectory,
    Reply,
    Request,
    Value,
)
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.replies import expect
from dwfs.engine.assembly import Engine
from dwfs.engine.metrics import Traffic
from dwfs.gateway.core.creation import DEFAULT_MODE, ModeRequest, creation_mode
from dwfs.gateway.core.permissions import may_follow, sticky_bit_permits
from dwfs.gateway.quota_waits import QuotaWaits
from dwfs.gateway.range_reader import RangeReader

_SYMLINKS_MAX: Final = 40  # per path, as on Linux
_RESOLVE_ATTEMPTS: Final = 8
_QUERIES_AT_ONCE: Final = 128  # fewer than the daemon lets wait for leases
_NOT_NAMES: Final = frozenset({b"", b".", b".."})
_GONE: Final = frozenset({errno.ENOENT, errno.ENODATA, errno.ESTALE})


class FileChanged(NamespaceRefusal):
    """A file was overwritten or truncated while it was being read or copied."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "the file changed while it was being read")


@attrs.frozen
class Location:
    """The result of resolving a path."""

    ancestors: tuple[tuple[bytes, Inode], ...]  # the directories that exist, with their names, from the root down
    name: bytes  # empty for the root
    inode: Inode | None
    missing: VolumePath = ()  # the directories between the last ancestor and `name` that do not exist

    @property
    def directory(self) -> Inode:
        """The deepest directory above the entry that exists."""
        return self.ancestors[-1][1]

    @property
    def existing(self) -> Inode:
        """The inode. Raises NamespaceRefusal(ENOENT) if there is none."""
        if self.inode is None:
            raise NamespaceRefusal(errno.ENOENT)
        return self.inode


class FileSystem:
    """The files of a volume or snapshot, through one session."""

    def __init__(self, client: Client, engine: Engine, reader: RangeReader, *, private_buckets: bool = False) -> None:
        self.client: Final = client
        self.engine: Final = engine
        self.reader: Final = reader
        self.traffic: Final = Traffic()
        self.quota_waits: Final = QuotaWaits()
        self._namespace = engine.namespace
        self._private_buckets = private_buckets

    # Paths and permissions

    async def locate(self, user: Identity, path: VolumePath, *, follow: bool = True) -> Location:
        """Resolve a path, which need not exist. `follow` applies to a symbolic link at its end.

        Raises InvalidInput for a symbolic link that leads out of the volume.
        """
        for _ in range(_RESOLVE_ATTEMPTS - 1):
            try:
                return await self._resolve(user, path, follow=follow)
            except NamespaceRefusal as refusal:
                if refusal.number not in _GONE:  # otherwise a directory was removed after it was looked up
                    raise
        return await self._resolve(user, path, follow=follow)

    async def _resolve(self, user: Identity, path: VolumePath, *, follow: bool) -> Location:
        walked, pending, links = [(b"", await self._namespace.attributes(ROOT))], deque(path), 0
        while pending:
            name, directory = pending.popleft(), walked[-1][1]
            if not directory.is_directory:
                raise NamespaceRefusal(errno.ENOTDIR)
            await self.require(user, directory, os.X_OK)
            if name in _NOT_NAMES:
                _step(walked, name)
            elif (inode := await self.lookup(directory, name)) is None:
                return _absent(walked, (name, *pending))
            elif inode.is_symlink and (pending or follow):
                links += 1
                pending.extendleft(reversed(_link_target(user, directory, inode, links)))
            else:
                walked.append((name, inode))
        return Location(tuple(walked[:-1] or walked), *walked[-1])

    async def lookup(self, directory: Inode, name: bytes) -> Inode | None:
        """Look up one name, without a permission check."""
        inode = await self._namespace.lookup(directory.number, name)
        if inode is not None:
            self.forget(inode)
        return inode

    async def find_inode(self, number: InodeNumber) -> Inode | None:
        """Return an inode, or None if it no longer exists."""
        try:
            return await self._namespace.attributes(number)
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return None

    def forget(self, inode: Inode) -> None:
        """Return the reference that the engine counts for each inode it looks up or creates."""
        self.engine.orphans.forgotten(((inode.number, 1),))

    async def permits(self, user: Identity, inode: Inode, wanted: int) -> bool:
        """Return whether the mode and ACL of an inode grant a user the permissions `wanted`."""
        if user.uid == 0:
            return True
        acl = None if user.uid == inode.uid else await self._namespace.access_acl(inode)
        return permits(inode, acl, user.uid, user.is_member, wanted)

    async def permits_all(self, user: Identity, inodes: Sequence[Inode], wanted: int) -> list[bool]:
        """Return the result of `permits` for many inodes."""
        if user.uid == 0:
            return [True] * len(inodes)
        foreign = [inode for inode in inodes if inode.uid != user.uid and inode.mode & stat.S_IRWXG]
        values = zip(foreign, await self.xattr_of_all(foreign, ACCESS), strict=True)
        acls = {inode.number: decode_acl(raw) for inode, raw in values if raw is not None}
        return [permits(inode, acls.get(inode.number), user.uid, user.is_member, wanted) for inode in inodes]

    async def default_acl(self, directory: Inode) -> Acl | None:
        """Return the ACL that the new entries of a directory inherit."""
        raw = await self.xattr(directory, DEFAULT)
        return None if raw is None else decode_acl(raw)

    async def require(self, user: Identity, inode: Inode, wanted: int) -> None:
        """Raise NamespaceRefusal(EACCES) unless `permits` is true."""
        if not await self.permits(user, inode, wanted):
            raise NamespaceRefusal(errno.EACCES)

    async def require_listing(self, user: Identity, directory: Inode) -> None:
        """Require read and search permission. As in the kernel, different ACL entries may grant the two."""
        await self.require(user, directory, os.R_OK)
        await self.require(user, directory, os.X_OK)

    async def require_change(self, user: Identity, location: Location) -> None:
        """Check that a user may create, remove or replace a directory entry."""
        if not location.name:
            raise NamespaceRefusal(errno.EBUSY, "the root directory cannot be removed, renamed or replaced")
        await self.require(user, location.directory, os.W_OK | os.X_OK)
        if location.inode is not None and not sticky_bit_permits(user, location.directory, location.inode):
            raise NamespaceRefusal(errno.EPERM, "the directory is sticky and the entry belongs to another user")

    async def require_xattr_change(self, user: Identity, inode: Inode) -> None:
        """Check that a user may set an attribute in the user namespace."""
        await self.require(user, inode, os.W_OK)
        if inode.is_directory and inode.mode & stat.S_ISVTX and user.uid not in {0, inode.uid}:
            raise NamespaceRefusal(errno.EPERM, "the directory is sticky and belongs to another user")

    # Reading

    @contextmanager
    def hold(self, inode: Inode) -> Iterator[None]:
        """Keep a file readable even if it is removed or replaced. Enter this without waiting after the lookup."""
        self.engine.references.opened(inode.number)
        try:
            yield
        finally:
            self.engine.orphans.closed(inode.number)

    async def require_readable(self, user: Identity, inode: Inode) -> None:
        """Check that an inode is a regular file that a user may read."""
        await self.require(user, inode, os.R_OK)
        require_regular(inode)

    def begin_read(self, inode: Inode) -> Call | None:
        """Request the whole of a small held file, so that other requests share the round trip. Pass this to `read`."""
        is_small = inode.is_regular and 0 < inode.size <= INLINE_BYTES_MAX
        return self.client.request(Read(inode.number, 0, inode.size)) if is_small else None

    async def read(self, inode: Inode, span: range, prefetch: Call | None = None) -> AsyncGenerator[memoryview, None]:
        """Yield a range of a held file, as it was when `inode` was read. Raises FileChanged."""
        if prefetch is not None and span == range(inode.size):
            await self.client.wait_for_reply(prefetch)
            yield await self._verified(inode, span, prefetch.payload)
            return
        async with aclosing(self.reader.read(inode, span)) as pieces:
            async for piece, data in pieces:
                yield await self._verified(inode, piece, data)

    async def _verified(self, inode: Inode, span: range, data: memoryview) -> memoryview:
        if len(data) < len(span):
            raise FileChanged
        await self.require_unchanged(inode, span)
        self.traffic.read += len(span)
        return data

    async def require_unchanged(self, inode: Inode, span: range) -> None:
        """Raise FileChanged unless a range of a held file has had the same bytes since `inode` was read."""
        current = await self._namespace.attributes(inode.number)
        if (current.content, current.size) == (inode.content, inode.size):
            return
        if current.size <= inode.size or self.engine.coherence.version < GROWING_DOWNLOADS:
            raise FileChanged
        start = span.start  # the file has grown; that is harmless if it was only appended to
        while start < span.stop:
            run = expect(await self.client.call(FindOldData(inode.number, start, inode.changed)), DataRun)
            if run.start != start or run.end == start:
                raise FileChanged
            start = run.end

    async def list_page(self, directory: Inode, cookie: int = 0, limit: int = DIRECTORY_PAGE_ENTRIES_MAX) -> Entries:
        """Return the entries after a cookie, in hash order, without a permission check."""
        return expect(await self.client.call(ReadDirectory(directory.number, cookie, limit)), Entries)

    async def entries(self, directory: Inode) -> AsyncGenerator[tuple[bytes, Inode], None]:
        """Yield all entries of a directory, without a permission check."""
        cookie = 0
        while True:
            page = await self.list_page(directory, cookie)
            for entry in page.entries:
                yield entry.name, entry.inode
            if page.complete or not page.entries:
                return
            cookie = page.entries[-1].cookie

    async def lookup_all(self, directory: Inode, names: Sequence[bytes]) -> list[Inode | None]:
        """Look up many names at once, without a permission check."""
        replies = await self._query_all([Lookup(directory.number, name) for name in names])
        return [None if reply is None else expect(reply, Found).inode for reply in replies]

    async def xattr_of_all(self, inodes: Sequence[Inode], name: bytes) -> list[bytes | None]:
        """Return one extended attribute of many inodes, without a permission check."""
        replies = iter(await self._query_all([GetXattr(inode.number, name) for inode in inodes if inode.xattr_bytes]))
        found = (next(replies) if inode.xattr_bytes else None for inode in inodes)
        return [None if reply is None else expect(reply, Value).value for reply in found]

    async def xattr(self, inode: Inode, name: bytes) -> bytes | None:
        """Return an extended attribute, or None, without a permission check."""
        try:
            return await self._namespace.xattr(inode.number, name) if inode.xattr_bytes else None
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return None

    async def _query_all(self, queries: Sequence[Request]) -> list[Reply | None]:
        """Send queries without waiting for each reply. The result is None where the subject does not exist."""
        replies: list[Reply | None] = []
        for first in range(0, len(queries), _QUERIES_AT_ONCE):
            for call in [self.client.request(query) for query in queries[first : first + _QUERIES_AT_ONCE]]:
                try:
                    replies.append(await self.client.wait_for_reply(call))
                except NamespaceRefusal as refusal:
                    if refusal.number not in _GONE:
                        raise
                    replies.append(None)
        return replies

    # Changing directories

    async def make_directory(
        self, user: Identity, parent: Inode, name: bytes, request: ModeRequest = DEFAULT_MODE
    ) -> Inode:
        """Create a directory."""
        await self.require(user, parent, os.W_OK | os.X_OK)
        if self._private_buckets and parent.number == ROOT:
            request = attrs.evolve(request, is_private=True)
        created = await self._namespace.make(new_node(user, parent, name, stat.S_IFDIR, request))
        self.forget(created)
        return created

    async def make_parents(
        self, user: Identity, path: VolumePath, xattr: tuple[bytes, bytes] | None = None, *, follow: bool = True
    ) -> Location:
        """Resolve a path, creating the directories above it. Each new directory gets the attribute `xattr`."""
        for _ in range(2 * PATH_DEPTH_MAX):
            location = await self.locate(user, path, follow=follow)
            if not location.missing:
                return location
            try:
                created = await self.make_directory(user, location.directory, location.missing[0])
                if xattr is not None:
                    await self._namespace.set_xattr(created.number, *xattr)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EEXIST and refusal.number not in _GONE:  # a concurrent change
                    raise
        raise NamespaceRefusal(errno.EAGAIN, "other clients keep removing the parent directories")

    async def remove(self, user: Identity, location: Location, *, if_unchanged: bool = False) -> None:
        """Remove a file or an empty directory. With `if_unchanged`, a file that has changed gives ESTALE."""
        inode, parent = location.existing, location.directory.number
        await self.require_change(user, location)
        if inode.is_directory:
            await self._namespace.remove_directory(parent, location.name)
        elif if_unchanged:
            await self.replace_entry(ReplaceEntry(parent, location.name, InodeNumber(0), expected=expectation(inode)))
        else:
            await self._namespace.unlink(parent, location.name)

    async def remove_directory(self, user: Identity, location: Location) -> None:
        """Remove a directory as rmdir on a mount does, which aborts the multipart uploads that it keeps."""
        await self.require_change(user, location)
        await self.engine.upload_areas.remove_directory(location.directory.number, location.name)

    async def replace_entry(self, operation: ReplaceEntry) -> Inode:
        """Apply a ReplaceEntry command, without a permission check."""
        try:
            return await self._namespace.replace_entry(operation)
        except NamespaceRefusal as refusal:
            if refusal.number == errno.EOPNOTSUPP:
                raise conditions_unsupported() from None
            raise

    async def remove_tree(self, user: Identity, location: Location, actor: int = 0) -> None:
        """Remove an entry and everything below it, as `rm -r` does. It stops at the first failure."""
        inode, actor = location.existing, actor or self.engine.actors.new()
        await self.require_change(user, location)
        if inode.is_directory and inode.size:
            if len(location.ancestors) > PATH_DEPTH_MAX:
                raise InvalidInput(Reason.TOO_DEEP, f"the tree is more than {PATH_DEPTH_MAX} levels deep")
            await self.require_listing(user, inode)
            ancestors = (*location.ancestors, (location.name, inode))
            async for name, child in self.entries(inode):
                if is_upload_area(name, child):
                    continue  # removed with the directory
                try:
                    await self.remove_tree(user, Location(ancestors, name, child), actor)
                except NamespaceRefusal as refusal:
                    if refusal.number != errno.ENOENT:
                        raise
        remove = self.engine.upload_areas.remove_directory if inode.is_directory else self._namespace.unlink
        await remove(location.directory.number, location.name, actor)

    async def rename(self, user: Identity, source: Location, target: Location, *, replace: bool) -> None:
        """Rename an entry."""
        moved = source.existing
        if target.missing:
            raise NamespaceRefusal(errno.ENOENT, "the target's directory does not exist")
        if target.inode is not None and not replace:
            raise NamespaceRefusal(errno.EEXIST)
        if target.inode is not None and target.inode.number == moved.number:
            return
        await self.require_change(user, source)
        await self.require_change(user, target)
        old, new = source.directory, target.directory
        if moved.is_directory and old.number != new.number:
            await self.require(user, moved, os.W_OK)
        # In a sticky directory, an entry that appears after the check may belong to another user.
        replace = replace and (target.inode is not None or not new.mode & stat.S_ISVTX)
        await self._namespace.rename(Rename(old.number, source.name, new.number, target.name, replace))


def new_node(user: Identity, parent: Inode, name: bytes, kind: int, request: ModeRequest) -> MakeNode:
    """Return the command that creates a file or directory for a user."""
    mode, masked = creation_mode(user, parent, kind, request)
    return MakeNode(parent.number, name, InodeNumber(0), kind | mode, user.uid, user.gid, masked=masked)


def require_regular(inode: Inode) -> None:
    """Raise NamespaceRefusal unless an inode is a regular file."""
    if inode.is_directory:
        raise NamespaceRefusal(errno.EISDIR)
    if not inode.is_regular:
        raise NamespaceRefusal(errno.ENXIO, "this is a device, FIFO or socket, which has no contents")


def describe(refusal: NamespaceRefusal) -> str:
    """Return the message of a refusal with the errno spelled out."""
    detail = str(refusal).replace(errno.errorcode[refusal.number], "").strip()
    if refusal.number == errno.EPERM and not detail:
        detail = "it may be under retention or a legal hold"
    return os.strerror(refusal.number) + (f": {detail}" if detail else "")


def expectation(inode: Inode) -> tuple[InodeNumber, int, int]:
    """Return the precondition of a ReplaceEntry that a file is unchanged."""
    return inode.number, inode.content, inode.mtime


def conditions_unsupported() -> NamespaceRefusal:
    """Return the error for a conditional change that cannot be made atomic."""
    return NamespaceRefusal(
        errno.EOPNOTSUPP,
        "a file can be replaced or removed conditionally only in the primary region of a single-primary realm, and "
        "when all regions are upgraded",
    )


def _step(walked: list[tuple[bytes, Inode]], name: bytes) -> None:
    """Follow an empty name, "." or "..", which only the target of a symbolic link contains."""
    if name != b"..":
        return
    if len(walked) == 1:
        raise InvalidInput(Reason.TRAVERSAL, "a symbolic link in the path leads out of the volume")
    walked.pop()


def _absent(walked: list[tuple[bytes, Inode]], remaining: VolumePath) -> Location:
    if not _NOT_NAMES.isdisjoint(remaining):
        raise NamespaceRefusal(errno.ENOENT)
    return Location(tuple(walked), remaining[-1], None, remaining[:-1])


def _link_target(user: Identity, directory: Inode, link: Inode, links: int) -> list[bytes]:
    if links > _SYMLINKS_MAX:
        raise NamespaceRefusal(errno.ELOOP)
    if not may_follow(user, directory, link):
        raise NamespaceRefusal(errno.EACCES, "the symbolic link belongs to another user and is in a sticky directory")
    if link.target.startswith(b"/"):
        raise InvalidInput(Reason.TRAVERSAL, "a symbolic link in the path is absolute, and so leads out of the volume")
    return link.target.split(b"/")
