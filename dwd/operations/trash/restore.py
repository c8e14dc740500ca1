"""Bringing items back from the trash. They get new inodes, which share the old data where the volume allows that."""

import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import Final, TypeAlias

import attrs
import trio
from msgspec.structs import replace

from dwd.model.content_versions import S3_XATTR, content_version
from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.partition_ids import partition_of
from dwd.operations.backup.snapshot_restore import Destination, Session, TreeRestorer
from dwd.operations.trash.removals import Directories, Item, is_within
from dwd.statemachine.namespace import acl
from dwd.statemachine.namespace.queries import extents_within, list_xattrs, lookup
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.file_commands import CloneRange
from dwd.statemachine.schema.records import RemovedSettings
from dwd.statemachine.schema.state import State
from dwd.storage.files.space import SpaceTracker
from dwd.system.runtime.concurrency import for_each
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.admin.partitions import PARTITION_ENABLE, PartitionEnableRequest
from dwd.wire.admin.protection import PROTECT, ProtectRequest
from dwd.wire.admin.quotas import QUOTA_SET, QuotaSetRequest

_AT_ONCE: Final = 8  # each with at most one segment in memory
_PAGE_FILES: Final = 1024
_COMPARED: Final = attrgetter("mode", "uid", "gid", "size", "mtime", "target", "device")
_COMPARED_EXTENTS: Final = 256  # a range with more is compared by its data

RunCommand: TypeAlias = Callable[[AnyAdminCommand, Request], Awaitable[object]]


@attrs.define(eq=False, kw_only=True)
class TrashRestorer(TreeRestorer):
    """One restore of what was at or below the path `top`. It overwrites nothing."""

    directories: Directories
    space: SpaceTracker
    run_command: RunCommand
    warnings: list[str]
    top: bytes
    new_top: bytes
    base: tuple[bytes, InodeNumber]  # an original path above or at `top`, and the directory that stands for it
    _targets: dict[InodeNumber, InodeNumber | None] = attrs.field(factory=dict)  # by original; None: it failed
    _planned: dict[bytes, Inode] = attrs.field(factory=dict)  # the sources of a dry run's new directories
    _created: list[tuple[Inode, InodeNumber, bytes]] = attrs.field(factory=list)
    _copying: int = 0  # bytes
    _restored: list[Item] = attrs.field(factory=list)
    _present: list[Item] = attrs.field(factory=list)

    async def run(self, items: Sequence[Item], done: Callable[[list[Item], list[Item]], Awaitable[None]]) -> None:
        """Restore items, given newest first. `done` receives those that may be purged, and those to hide."""
        await self._make_directories(items)
        files, linked = [item for item in items if not item.is_directory], self.directories.hard_links
        for first in range(0, len(files), _PAGE_FILES):
            page = files[first : first + _PAGE_FILES]
            await for_each([item for item in page if item.record.number not in linked], _AT_ONCE, self._restore_file)
            await for_each([item for item in page if item.record.number in linked], 1, self._restore_file)
            await done(self._restored, self._present)
            self._restored, self._present = [], []
        mtimes = {item.record.parent: item.record.parent_mtime for item in items}  # before the first removal
        for source, target, path in self._created:
            with self._reporting(path):
                await self._attributes(replace(source, mtime=mtimes.get(source.number, source.mtime)), target)
            if quota := self.directories.settings(source.number).quota:  # last, because the tree may exceed it
                request = QuotaSetRequest(path=shown_name(path), bytes=str(quota[0]), inodes=quota[1], if_inode=target)
                await self._configure(path, QUOTA_SET, request, RemovedSettings(quota=quota))
        await done([], [item for item in items if item.is_directory and self._target(item.record.number) is not None])

    async def _make_directories(self, items: Sequence[Item]) -> None:
        """Make the ordinary directories before partitions are enabled, so that only former partitions become ones."""
        wanted = dict.fromkeys(item.record.number if item.is_directory else item.record.parent for item in items)
        for directory in wanted:
            ordinary = (number for number, _ in self.directories.upward(directory) if not partition_of(number))
            if (number := next(ordinary, None)) and is_within(self.directories.path(number), self.base[0]):
                await self._make_path(number)
        for source, target, path in self._created:
            if self.directories.settings(source.number).is_partitioned:
                request = PartitionEnableRequest(path=shown_name(path), if_inode=target)
                await self._configure(path, PARTITION_ENABLE, request, RemovedSettings(is_partitioned=True))
        for directory in wanted:
            await self._make_path(directory)

    async def _protect(self, path: bytes, target: InodeNumber, settings: RemovedSettings | None) -> None:
        if settings is not None and settings.protection is not None:
            request = ProtectRequest(path=shown_name(path), mode=settings.protection.name, if_inode=target)
            await self._configure(path, PROTECT, request, RemovedSettings(settings.protection))

    async def _configure(
        self, path: bytes, command: AnyAdminCommand, request: Request, setting: RemovedSettings
    ) -> None:
        """Restore one setting. If that is refused, the files are still restored.

        The request must have `if_inode`, because the owner can already redirect the path to another user's files.
        """
        if self.session is not None:
            try:
                await self.run_command(command, request)
            except Refusal as refusal:
                self.totals.report(path, f"cannot restore {_described(setting)}: {refusal}")

    def _target(self, directory: InodeNumber) -> InodeNumber | None:
        return self.base[1] if self.directories.path(directory) == self.base[0] else self._targets.get(directory)

    def _destination(self, directory: InodeNumber, path: bytes) -> Destination | None:
        parent = self._target(directory)
        new_path = self.new_top + path[len(self.top) :] if is_within(path, self.top) else path
        return None if parent is None else Destination(parent, new_path.rpartition(b"/")[2], new_path)

    async def _find(self, number: InodeNumber, to: Destination) -> tuple[Inode | None, Inode | None]:
        """Return a source, and what has its new name now. A dry run's new directories have the number 0."""
        await trio.lowlevel.checkpoint()
        source, existing = await self.query(
            lambda state, _: (state.find_inode(number), lookup(state, to.parent, to.name) if to.parent else None)
        )
        return source, existing or self._planned.get(to.path)

    async def _make_path(self, directory: InodeNumber) -> None:
        """Find or make a directory and those above it. Each of several that had one path is checked on its own."""
        missing, parent = [], ROOT
        for number, _ in self.directories.upward(directory):
            if number in self._targets or self._target(number) is not None:
                parent = number
                break
            missing.append(number)
        for number in reversed(missing):
            self._targets[number] = None
            if (to := self._destination(parent, self.directories.path(number))) is not None:
                with self._reporting(to.path):
                    self._targets[number] = await self._make_directory(number, to)
            parent = number

    async def _make_directory(self, number: InodeNumber, to: Destination) -> InodeNumber | None:
        source, existing = await self._find(number, to)
        if source is None:
            raise NamespaceRefusal(errno.ENOENT, "it has been purged; restore its entries with --to")
        settings = self.directories.settings(number)
        if existing is not None:
            if not await self.query(lambda state, _: _is_as_private(state, existing, source)):
                raise NamespaceRefusal(errno.EEXIST, "it exists with another owner or wider permissions; use --to")
            if former := _described(settings):
                self.warnings.append(
                    f"{shown_name(to.path)} exists and keeps its settings; the removed one had {former}"
                )
            return InodeNumber(0) if to.path in self._planned else existing.number
        if (made := await self._directory(source, to)) is None:
            return None
        if self.session is None:
            self._planned[to.path] = source
        await self._attributes(source, made.target)  # in case the restore is interrupted
        await self._protect(to.path, made.target, settings)
        self._created.append((source, made.target, to.path))
        return made.target

    async def _restore_file(self, item: Item) -> None:
        if (to := self._destination(item.record.parent, item.path)) is None:
            return  # its directory has been reported
        with self._reporting(to.path):
            source, existing = await self._find(item.record.number, to)
            if source is None or (not source.links and source.allocated < item.record.size):
                raise _purged()
            if existing is not None:
                if not await self._is_copy(source, existing):
                    raise NamespaceRefusal(errno.EEXIST, "another file has that name now; use --to")
                self._copies.setdefault(source.number, existing.number)  # an interrupted restore has made it
                if (
                    (settings := item.record.settings)
                    and not source.links
                    and existing.protection != settings.protection
                ):
                    self.totals.report(to.path, f"it exists without {_described(settings)}; see `dwd protect`")
                return
            if source.links:
                self._copies.setdefault(source.number, source.number)
            is_linked = source.number in self.directories.hard_links
            target = await self._add_file(replace(source, links=2 if is_linked else 1), to, replaces=False)
            if not source.links:
                await self._protect(to.path, target, item.record.settings)
            (self._present if is_linked else self._restored).append(item)

    async def _is_copy(self, source: Inode, existing: Inode) -> bool:
        """Return whether a file has the attributes and the data of a removed one."""
        if source.number == existing.number:
            return True
        if _COMPARED(existing) != _COMPARED(source):
            return False
        if await self.query(lambda state, _: _xattrs(state, source) != _xattrs(state, existing)):
            return False
        offset, both = 0, (source, existing)
        while source.is_regular and offset < source.size:
            start = min([(await self._next_data(inode, offset))[0] for inode in both])
            offset = min(start + SEGMENT_BYTES_MAX, source.size)
            if start < offset and not await self.query(partial(_share_range, both, start, offset)):
                old, new = [bytes(await self.read(inode.number, start, offset - start)) for inode in both]
                if old != new:
                    return False
            await trio.lowlevel.checkpoint()
        return await self.query(lambda state, _: _is_whole(state, source))

    async def _fill(self, session: Session, source: Inode, target: InodeNumber) -> None:
        await super()._fill(session, source, target)
        if not await self.query(lambda state, _: _is_whole(state, source)):  # purged extents read as holes
            raise _purged()

    async def _data(self, session: Session, source: Inode, target: InodeNumber, offset: int = 0) -> None:
        try:
            while offset < source.size:
                done = await session.change(CloneRange(target, offset, source.size - offset, source.number, offset))
                offset += done.value or source.size
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EOPNOTSUPP:
                raise
        else:
            self.totals.bytes += source.allocated
            return
        self._copying += source.allocated
        try:
            if self.space.shortfall(self._copying):
                raise NamespaceRefusal(errno.ENOSPC, "copying it would purge the trash; free some space and repeat")
            await super()._data(session, source, target, offset)
        finally:
            self._copying -= source.allocated


def _xattrs(state: State, inode: Inode) -> dict[bytes, bytes]:
    """Return the extended attributes, without the content version that each copy of an S3 object has for itself."""
    names = list_xattrs(state, inode.number) if inode.xattr_bytes else ()
    values = {name: state.find_xattr(inode.number, name) or b"" for name in names}
    if S3_XATTR in values:
        values[S3_XATTR] = values[S3_XATTR].replace(content_version(inode).encode(), b"")
    return values


def _share_range(files: Sequence[Inode], start: int, end: int, state: State, _: State) -> bool:
    """Return whether the extents alone show that two files have the same data in a range."""
    pages = [list(islice(extents_within(state, inode.number, start, end), _COMPARED_EXTENTS)) for inode in files]
    first, second = ([(offset, replace(extent, changed=0)) for offset, extent in page] for page in pages)
    return first == second and len(first) < _COMPARED_EXTENTS and not any(extent.missing for _, extent in first)


def _described(settings: RemovedSettings) -> str:
    parts = [] if settings.protection is None else [f"protection {settings.protection.name}"]
    if settings.quota is not None:
        parts.append(f"a quota (--bytes {settings.quota[0]} --inodes {settings.quota[1]})")
    if settings.is_partitioned:
        parts.append("partitions")
    return ", ".join(parts)


def _is_as_private(state: State, existing: Inode, removed: Inode) -> bool:
    """Return whether a directory admits nobody whom the removed one kept out."""
    acls = {state.find_xattr(inode.number, acl.ACCESS) if inode.xattr_bytes else None for inode in (existing, removed)}
    is_wider = existing.mode & ~removed.mode & 0o055 or len(acls) > 1
    return existing.is_directory and (existing.uid, existing.gid) == (removed.uid, removed.gid) and not is_wider


def _purged() -> NamespaceRefusal:
    return NamespaceRefusal(errno.ENOENT, "its data has been purged")


def _is_whole(state: State, source: Inode) -> bool:
    rows = state.store.range(*keys.rows_of(b"X", source.number)) if source.xattr_bytes else ()
    xattr_bytes = sum(len(keys.xattr_name(key)) + len(records.XATTR.decode(raw).value) for key, raw in rows)
    inode = state.find_inode(source.number)
    return inode is not None and inode.allocated >= source.allocated and xattr_bytes >= source.xattr_bytes
