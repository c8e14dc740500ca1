"""Copying a file or directory tree from a snapshot into the current files.

A file appears under its name only when it is complete, so an interrupted restore leaves no partial file. An error on
one path is reported, and the others are still restored.
"""

import builtins
import errno
import secrets
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Protocol, TypeAlias, TypeVar

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.content_versions import S3_XATTR, content_version
from dwd.model.errors import DataMissing, NamespaceRefusal, SegmentLost
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.upload_names import TEMPORARY_PREFIX
from dwd.partitions.volume_files import VolumeSession
from dwd.statemachine.namespace import retention
from dwd.statemachine.namespace.allocation import find_data
from dwd.statemachine.namespace.queries import list_directory, list_xattrs, lookup
from dwd.statemachine.namespace.tree_diff import is_same
from dwd.statemachine.schema.commands import Link, MakeNode, RemoveXattr, Rename, SetAttributes, SetXattr, Unlink
from dwd.statemachine.schema.file_commands import MakeUnnamed, ReleaseUnnamed
from dwd.statemachine.schema.state import State
from dwd.storage.files.local_session import LocalSession
from dwd.storage.metadata.read_views import ShowProgress
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire.admin.protocol import Progress

_PAGE_ENTRIES: Final = 8  # copied concurrently, each with at most one segment in memory
_PROBLEMS_MAX: Final = 100  # listed; the rest are only counted
_NEW: Final = InodeNumber(0)  # in a command: the leader chooses the number; in a dry run: a directory not created


_T = TypeVar("_T")
Session: TypeAlias = LocalSession | VolumeSession


class Query(Protocol):
    """Access to the metadata of a restore."""

    async def __call__(self, query: Callable[[State, State], _T], /) -> _T:
        """Run a function of the snapshot's state and the current one."""


@attrs.frozen
class Destination:
    """A name in a current directory."""

    parent: InodeNumber
    name: bytes
    path: bytes


@attrs.define
class RestoreTotals:
    """What a restore has done so far."""

    files: int = 0
    directories: int = 0
    bytes: int = 0
    unchanged: int = 0
    replaced: int = 0
    problems: list[str] = attrs.field(factory=list)
    problems_total: int = 0

    def report(self, path: builtins.bytes, problem: str) -> None:
        """Record that something at a path was not restored."""
        self.problems_total += 1
        if len(self.problems) < _PROBLEMS_MAX:
            self.problems.append(f"{shown_name(path)}: {problem}")


@attrs.frozen
class _Directory:
    """A directory whose entries are being copied."""

    source: Inode
    target: InodeNumber
    path: bytes
    cookie: int | None = 0  # None: only its attributes remain


@attrs.define(eq=False)
class TreeRestorer:
    """One restore. Without a session, it only counts."""

    query: Query
    read: Callable[[InodeNumber, int, int], Awaitable[Buffer]]  # from the snapshot
    session: Session | None
    overwrite: bool
    show: ShowProgress
    totals: RestoreTotals = attrs.field(factory=RestoreTotals)
    _copies: dict[InodeNumber, InodeNumber] = attrs.field(factory=dict)  # of the files with several links

    async def restore(self, sources: Sequence[Inode], names: Sequence[bytes], parent: Inode, path: bytes) -> None:
        """Copy the last of `sources` below `parent`, which is at `path`. The others are its missing ancestors.

        `names` has the new name of each source. It is empty to copy a directory's contents into the root.
        """
        pending, directory = list[_Directory](), parent.number
        if not names:
            pending.append(_Directory(sources[-1], directory, path))
        for source, name in zip(sources, names, strict=False):
            path += b"/" + name
            if not source.is_directory:
                await self._file(source, Destination(directory, name, path))
            elif (made := await self._directory(source, Destination(directory, name, path))) is None:
                return
            else:
                pending.append(made if source is sources[-1] else attrs.evolve(made, cookie=None))
                directory = made.target
        while pending:
            pending += await self._advance(pending.pop())

    async def _advance(self, directory: _Directory) -> list[_Directory]:
        """Copy one page of a directory, and return what remains of it followed by its subdirectories."""
        await trio.lowlevel.checkpoint()
        if (cookie := directory.cookie) is None:
            with self._reporting(directory.path):
                await self._attributes(directory.source, directory.target)
            return []
        entries, complete = await self.query(
            lambda old, _: list_directory(old, directory.source.number, cookie, _PAGE_ENTRIES)
        )
        pending = [attrs.evolve(directory, cookie=None if complete else entries[-1].cookie)]
        independent = []
        for entry in entries:
            to = Destination(directory.target, entry.name, directory.path + b"/" + entry.name)
            if entry.inode.is_directory:
                pending += filter(None, [await self._directory(entry.inode, to)])
            elif entry.inode.links > 1:
                await self._file(entry.inode, to)
            else:
                independent.append((entry.inode, to))
        await map_concurrently(range(len(independent)), lambda position: self._file(*independent[position]))
        return pending

    @contextmanager
    def _reporting(self, path: bytes) -> Iterator[None]:
        """Record an error that concerns only one path."""
        try:
            yield
        except (NamespaceRefusal, SegmentLost, DataMissing) as error:
            if isinstance(error, NamespaceRefusal) and error.number == errno.ESTALE:
                raise  # the snapshot or the session is gone
            self.totals.report(path, str(error))

    async def _existing(self, to: Destination) -> Inode | None:
        found = None if to.parent == _NEW else await self.query(lambda _, current: lookup(current, to.parent, to.name))
        if found is not None and not self.overwrite:
            raise NamespaceRefusal(errno.EEXIST)
        return found

    async def _directory(self, source: Inode, to: Destination) -> _Directory | None:
        with self._reporting(to.path):
            existing, number = await self._existing(to), _NEW
            if existing is not None and existing.is_directory:
                return _Directory(source, existing.number, to.path)
            if existing is not None:
                retention.check_unsealed(existing)
            if self.session is not None:
                if existing is not None:
                    await self.session.change(Unlink(to.parent, to.name))
                # Private until its own permissions are restored.
                make = MakeNode(to.parent, to.name, _NEW, stat.S_IFDIR | stat.S_IRWXU, source.uid, source.gid)
                number = (await self.session.change(make)).inodes[0].number
            self.totals.directories += 1
            self.totals.replaced += existing is not None
            return _Directory(source, number, to.path)
        return None

    async def _file(self, source: Inode, to: Destination) -> None:
        with self._reporting(to.path):
            existing = await self._existing(to)
            if existing is not None and existing.is_directory:
                raise NamespaceRefusal(errno.EISDIR)
            if existing is not None and await self._is_unchanged(source, existing):
                self._remember(source, source.number)
                self.totals.unchanged += 1
                return
            if existing is not None:
                retention.check_unsealed(existing)
            await self._add_file(source, to, replaces=existing is not None)

    async def _add_file(self, source: Inode, to: Destination, *, replaces: bool) -> InodeNumber:
        number = _NEW
        if self.session is not None:
            number = await self._put(self.session, source, to, replaces=replaces)
        elif source.number not in self._copies:
            self._remember(source, _NEW)
            self.totals.bytes += source.allocated
        self.totals.files += 1
        self.totals.replaced += replaces
        self.show(Progress(self.totals.bytes, 0, "bytes", f"{self.totals.files} files"))
        return number

    async def _is_unchanged(self, source: Inode, existing: Inode) -> bool:
        is_that_file = source.number == existing.number == self._copies.get(source.number, source.number)
        return is_that_file and await self.query(lambda old, current: is_same(old, source, current, existing))

    def _remember(self, source: Inode, copy: InodeNumber) -> None:
        if source.links > 1:
            self._copies[source.number] = copy

    async def _put(self, session: Session, source: Inode, to: Destination, *, replaces: bool) -> InodeNumber:
        name = f".dwfs-restore-{secrets.token_hex(8)}".encode() if replaces else to.name
        copy = self._copies.get(source.number)
        if copy is not None and await _try_link(session, Link(copy, to.parent, name)):
            number = copy
        elif source.is_regular:
            number = await self._copy(session, source, to.parent, name)
        else:
            fields = (source.mode, source.uid, source.gid, source.device, source.target)
            number = (await session.change(MakeNode(to.parent, name, _NEW, *fields))).inodes[0].number
            await self._attributes(source, number)
        self._remember(source, number)
        if replaces:
            try:
                await session.change(Rename(to.parent, name, to.parent, to.name))
            finally:  # a rename between two links of one file leaves both
                if await self.query(lambda _, current: current.find_entry(to.parent, name)) is not None:
                    await session.change(Unlink(to.parent, name))
        return number

    async def _copy(self, session: Session, source: Inode, parent: InodeNumber, name: bytes) -> InodeNumber:
        """Copy a regular file, which appears under its name when it is complete."""
        fields, temporary = (_NEW, stat.S_IFREG, source.uid, source.gid), b""
        try:
            made = await session.change(MakeUnnamed(parent, *fields))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EOPNOTSUPP:
                raise
            temporary = TEMPORARY_PREFIX + secrets.token_hex(16).encode()
            made = await session.change(MakeNode(parent, temporary, *fields))
        number = made.inodes[0].number
        try:
            await self._fill(session, source, number)
            renaming = Rename(parent, temporary, parent, name, replace=False)
            await session.change(renaming if temporary else Link(number, parent, name))
        except (NamespaceRefusal, SegmentLost, DataMissing):
            await session.change(Unlink(parent, temporary) if temporary else ReleaseUnnamed(number))
            raise
        return number

    async def _fill(self, session: Session, source: Inode, target: InodeNumber) -> None:
        await self._data(session, source, target)
        await self._attributes(source, target)
        if source.xattr_bytes:  # an S3 object keeps its entity tag
            value, copy = await self.query(
                lambda old, new: (old.find_xattr(source.number, S3_XATTR), new.inode(target))
            )
            if value is not None:
                versions = content_version(source).encode(), content_version(copy).encode()
                await session.change(SetXattr(target, S3_XATTR, value.replace(*versions)))

    async def _next_data(self, source: Inode, offset: int) -> tuple[int, int, bool]:
        return await self.query(lambda old, _: find_data(old, source, offset))

    async def _data(self, session: Session, source: Inode, target: InodeNumber, offset: int = 0) -> None:
        while offset < source.size:
            start, end, _ = await self._next_data(source, offset)
            for position in range(start, end, SEGMENT_BYTES_MAX):
                data = await self.read(source.number, position, min(SEGMENT_BYTES_MAX, end - position))
                await session.write(target, position, data)
                self.totals.bytes += len(data)
                self.show(Progress(self.totals.bytes, 0, "bytes", f"{self.totals.files} files"))
            offset = end

    async def _attributes(self, source: Inode, target: InodeNumber) -> None:
        if self.session is None:
            return
        for change in await self.query(lambda old, current: _attribute_changes(old, source, current, target)):
            await self.session.change(change)


async def _try_link(session: Session, link: Link) -> bool:
    """Link a file, unless it is sealed or in another quota, realm or partition. It must then be copied again."""
    try:
        await session.change(link)
    except NamespaceRefusal as refusal:
        if refusal.number not in {errno.EXDEV, errno.EPERM}:
            raise
        return False
    return True


def _attribute_changes(
    old: State, source: Inode, current: State, target: InodeNumber
) -> list[RemoveXattr | SetXattr | SetAttributes]:
    if (inode := current.inode(target)).is_sealed:  # an existing directory
        if not is_same(old, source, current, inode):
            retention.check_unsealed(inode)
        return []
    wanted = list_xattrs(old, source.number) if source.xattr_bytes else []
    present = list_xattrs(current, target) if inode.xattr_bytes else []  # such as an ACL from the new parent
    size = source.size if source.is_regular else None
    return [
        *(RemoveXattr(target, name) for name in set(present).difference(wanted)),
        *(SetXattr(target, name, old.find_xattr(source.number, name) or b"") for name in wanted),
        SetAttributes(target, stat.S_IMODE(source.mode), source.uid, source.gid, size, source.atime, source.mtime),
    ]
