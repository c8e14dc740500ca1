"""Atomic creation and replacement of files.

An upload is written to an unnamed file, which one log command then links under its name. If the client or the gateway
fails first, the old file is unchanged and the daemon frees the new one. A volume with regions has no unnamed files, so
there the upload has a temporary name in the target's directory and is renamed.
"""

import errno
import logging
import os
import re
import secrets
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.validation import VolumePath
from dwd.statemachine.namespace.acl import ACCESS
from dwd.statemachine.schema.commands import Rename, SetAttributes
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwfs.gateway.filesystem import (
    FileSystem,
    Location,
    conditions_unsupported,
    expectation,
    new_node,
    require_regular,
)

TEMPORARY_NAME: Final = re.compile(rb"\.dwfs-upload-[0-9a-f]{32}")
_COMMIT_ATTEMPTS: Final = 50
_CLEANUP_S: Final = 5.0
_PERMISSIONS: Final = 0o777  # setuid and setgid do not survive a change of contents
_RACES: Final = frozenset({errno.EEXIST, errno.ESTALE, errno.ENOENT})

log = logging.getLogger("dwfs.gateway")


@attrs.frozen(kw_only=True)
class Destination:
    """Where an upload is to appear, and under which conditions."""

    user: Identity
    path: VolumePath
    mode: int | None = None  # of a new file; a replaced file keeps its owner and permissions
    parents: bool = False  # create missing directories
    parent_xattr: tuple[bytes, bytes] | None = None  # set on the directories so created
    condition: Callable[[Inode | None], Awaitable[None]] | None = None  # raises unless the file may be replaced

    def for_copy_of(self, source: Inode) -> "Destination":
        """Return this destination for a copy, which must not publish a file that others cannot read."""
        if self.mode is not None or source.mode & stat.S_IROTH:
            return self
        return attrs.evolve(self, mode=source.mode & stat.S_IRWXU)

    async def check(self, files: FileSystem, location: Location) -> None:
        """Raise unless the user may store a file at a location.

        Replacing a file requires write permission for both the file and its directory.
        """
        if location.missing and not self.parents:
            raise NamespaceRefusal(errno.ENOENT, "the parent directory does not exist")
        if location.inode is not None:
            require_regular(location.inode)
            await files.require(self.user, location.inode, os.W_OK)
        await files.require_change(self.user, location)
        if self.condition is not None:
            await self.condition(location.inode)


class Upload:
    """A file that is being written and is not visible under its name yet."""

    def __init__(self, files: FileSystem, inode: Inode, temporary: tuple[Inode, bytes] | None) -> None:
        self.size = 0
        self._files = files
        self._engine = engine = files.engine
        self._inode = inode
        self._temporary = temporary  # directory and name
        self._handle = engine.files.opened(inode.number, os.O_WRONLY)
        engine.handles.file(self._handle).durable = False  # linking the file makes it durable

    async def write(self, data: bytes) -> None:
        """Append data."""
        self.size += await self._engine.files.write(self._handle, self.size, data)
        self._files.traffic.written += len(data)

    async def copy(self, source: Inode, span: range) -> None:
        """Append a range of a held file, sharing its storage where possible."""
        start, files = span.start, self._engine.files
        handle = files.opened(source.number, os.O_RDONLY)
        try:
            while start < span.stop and (count := await self._clone(handle, start, span.stop - start)):
                start += count
                self.size += count
        finally:
            files.release(handle)
        async with aclosing(self._files.read(source, range(start, span.stop))) as pieces:
            async for piece in pieces:
                await self.write(bytes(piece))

    async def _clone(self, source: int, offset: int, length: int) -> int:
        try:
            return await self._engine.allocation.clone(self._handle, self.size, source, offset, length, privileged=True)
        except NamespaceRefusal as refusal:
            if refusal.number not in {errno.EOPNOTSUPP, errno.EXDEV}:
                raise
            return 0

    async def finish(self) -> Inode:
        """Store all data and return the inode, whose content version is then final."""
        await self._engine.files.flush_all(self._inode.number)
        await self._engine.files.flush(self._handle)  # raises the error of a background write
        self._inode = await self._engine.inodes.get_stored(self._inode.number)
        if self._inode.size != self.size:
            raise NamespaceRefusal(errno.EIO, "some of the uploaded data could not be stored")
        return self._inode

    async def publish(self, destination: Destination, xattrs: Mapping[bytes, bytes] | None = None) -> bool:
        """Give the finished file its name, durably. Return whether it replaced another."""
        files, user, path = self._files, destination.user, destination.path
        for _ in range(_COMMIT_ATTEMPTS):
            location = await files.locate(user, path)
            await destination.check(files, location)
            if location.missing:
                location = await files.make_parents(user, path, destination.parent_xattr)
                await destination.check(files, location)
            if partition_of(location.directory.number) != partition_of(self._inode.number):
                break  # the directory has been replaced, and the file cannot be linked into another partition
            try:
                await self.inherit(location.inode)
                await self.link(location, xattrs or {}, is_conditional=destination.condition is not None)
            except NamespaceRefusal as refusal:
                if refusal.number not in _RACES:
                    raise
            else:
                return location.inode is not None
        raise NamespaceRefusal(errno.EAGAIN, "other clients keep changing the file or its directory")

    async def inherit(self, old: Inode | None) -> None:
        """Give the file the owner, mode and ACL of the file that it replaces."""
        if old is None:
            return
        namespace, new = self._engine.namespace, self._inode
        acl, inherited = await self._files.xattr(old, ACCESS), await self._files.xattr(new, ACCESS)
        mode = old.mode & _PERMISSIONS
        if (acl, old.uid, old.gid, mode) == (inherited, new.uid, new.gid, stat.S_IMODE(new.mode)):
            return
        if acl is not None:
            await namespace.set_xattr(new.number, ACCESS, acl)
        elif inherited is not None:
            await namespace.remove_xattr(new.number, ACCESS)
        self._inode = await namespace.set_attributes(SetAttributes(new.number, mode, old.uid, old.gid))

    async def link(self, location: Location, xattrs: Mapping[bytes, bytes], *, is_conditional: bool = False) -> None:
        """Link the finished file without a permission check. Raises EEXIST or ESTALE if a checked entry has changed."""
        old, directory = location.inode, location.directory
        is_exact = is_conditional or bool(directory.mode & stat.S_ISVTX)
        replace = old is not None or not is_exact
        if self._temporary is None:
            expected = expectation(old) if old is not None and is_exact else None
            await self._files.replace_entry(
                ReplaceEntry(directory.number, location.name, self._inode.number, replace, expected, (*xattrs.items(),))
            )
            return
        if is_conditional and old is not None:
            raise conditions_unsupported()
        for name, value in xattrs.items():
            await self._engine.namespace.set_xattr(self._inode.number, name, value)
        parent, name = self._temporary
        await self._engine.namespace.rename(Rename(parent.number, name, directory.number, location.name, replace))
        self._temporary = None

    async def close(self) -> None:
        """Release the file. Unless it was linked, it is deleted."""
        self._engine.files.release(self._handle)
        self._files.forget(self._inode)
        if self._temporary is not None:
            with trio.move_on_after(_CLEANUP_S, shield=True):
                try:
                    await self._engine.namespace.unlink(self._temporary[0].number, self._temporary[1])
                except DwError as error:
                    log.warning("the temporary file of a failed upload could not be removed: %s", error)


@asynccontextmanager
async def new_file(files: FileSystem, user: Identity, directory: Inode, mode: int | None) -> AsyncIterator[Upload]:
    """Begin a file in a directory, from which it inherits its quota, protection and ACL. Checks no permissions."""
    name = b".dwfs-upload-" + secrets.token_hex(16).encode()
    node = new_node(user, directory, name, stat.S_IFREG, mode)
    try:
        upload = Upload(files, await files.engine.unnamed.create(node), None)
    except NamespaceRefusal as refusal:
        if refusal.number != errno.EOPNOTSUPP:
            raise
        upload = Upload(files, await files.engine.namespace.make(node), (directory, name))
    try:
        yield upload
    finally:
        await upload.close()


@asynccontextmanager
async def begin_upload(files: FileSystem, destination: Destination) -> AsyncIterator[Upload]:
    """Check that a user may store a file at a destination, and begin the file."""
    for attempts_left in reversed(range(_COMMIT_ATTEMPTS)):
        upload = None
        try:
            location = await files.locate(destination.user, destination.path)
            await destination.check(files, location)
            if location.missing and files.client.has_partitions and not partition_of(location.directory.number):
                # A new parent may be a partition, in which the file must then be created.
                location = await files.make_parents(destination.user, destination.path, destination.parent_xattr)
                await destination.check(files, location)
            async with new_file(files, destination.user, location.directory, destination.mode) as upload:
                await upload.inherit(location.inode)
                yield upload
                return
        except NamespaceRefusal as refusal:
            # Deleting the last S3 object of a directory removes the directory.
            if upload is not None or not (destination.parents and attempts_left and refusal.number in _RACES):
                raise
