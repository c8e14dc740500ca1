"""The queries with which a mount or gateway applies the rule of dwd.statemachine.namespace.old_access."""

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

import attrs

from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX
from dwd.statemachine.namespace.acl import ACCESS, Acl, decode_acl
from dwd.statemachine.namespace.old_access import OldPath, Requirements, current_requirements
from dwd.wire import messages as wire
from dwfs.cache.known_links import Name
from dwfs.client.replies import expect
from dwfs.engine.namespace import Namespace

Permits: TypeAlias = Callable[[Inode, Acl | None, int], bool]  # whether the reader has these permission bits

_DIRECTORIES_MAX: Final = 4096
_GONE: Final = frozenset({errno.ENOENT, errno.ESTALE})


async def permits_now(current: Namespace, path: OldPath, wanted: int, permits: Permits) -> bool:
    """Return whether the current files allow access to a path in a snapshot. Raises DwError."""
    for inode, bits in await _requirements(current, path, wanted):
        if not permits(inode, await current.access_acl(inode), bits):
            return False
    return True


async def _requirements(current: Namespace, path: OldPath, wanted: int) -> Requirements:
    rule, inode = current_requirements(path, wanted), None
    while True:
        try:
            number, entry = rule.send(inode)
            inode = await (current.peek(number, entry) if isinstance(entry, bytes) else current.find_in(number, entry))
        except StopIteration as end:
            required: Requirements = end.value
            return required
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            inode = None


@attrs.frozen
class SnapshotView:
    """A snapshot, and the name under which the mount has reached a directory, which may not be its name there."""

    id: int
    call: Callable[[wire.Request], Awaitable[wire.Reply]]
    hint: Callable[[InodeNumber], Name | None]


class OldPaths:
    """The paths that directories had in snapshots. Methods raise DwError."""

    def __init__(self, subdir: bytes) -> None:
        self.root = ROOT  # where paths begin
        self._above_mount = [name for name in subdir.split(b"/") if name]
        self._paths: BoundedMap[tuple[int, InodeNumber], OldPath] = BoundedMap(_DIRECTORIES_MAX)
        self._acls: BoundedMap[tuple[int, InodeNumber], Acl | None] = BoundedMap(_DIRECTORIES_MAX)

    async def of(self, view: SnapshotView, number: InodeNumber) -> OldPath:
        """Return the path of a directory. EACCES means that it cannot be established."""
        below: dict[InodeNumber, tuple[Inode, bytes]] = {}
        while (path := self._paths.get((view.id, number))) is None:
            inode = expect(await view.call(wire.GetInode(number)), wire.Found).inode
            if inode is None or number in below:
                raise _unknown_path()
            if number == self.root:
                self._paths[view.id, number] = OldPath(inode)
                continue
            guesses = [*filter(None, [view.hint(number)]), *((inode.parent, name) for name in self._above_mount)]
            number, name = await _link_of(view, inode, guesses)
            below[inode.number] = inode, name
        for inode, name in reversed(below.values()):
            path = self._paths[view.id, inode.number] = OldPath(inode, name, path)
        return path

    async def permitted(self, view: SnapshotView, path: OldPath, wanted: int, permits: Permits) -> bool:
        """Return whether a path allowed access when the snapshot was taken."""
        for step, bits in path.steps(wanted):
            if not permits(step.inode, await self._acl(view, step.inode), bits):
                return False
        return True

    async def _acl(self, view: SnapshotView, inode: Inode) -> Acl | None:
        key = view.id, inode.number
        if inode.xattr_bytes and key not in self._acls:
            try:
                self._acls[key] = decode_acl(
                    expect(await view.call(wire.GetXattr(inode.number, ACCESS)), wire.Value).value
                )
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ENODATA:
                    raise
                self._acls[key] = None
        return self._acls.get(key)


async def _link_of(view: SnapshotView, directory: Inode, guesses: Sequence[Name]) -> Name:
    """Return a directory's parent and name. The parent is listed only if the directory has been renamed since."""
    for guess in guesses:
        try:
            found = expect(await view.call(wire.Lookup(*guess)), wire.Found).inode
        except NamespaceRefusal as refusal:
            if refusal.number not in {*_GONE, errno.EACCES}:
                raise
        else:
            if found is not None and found.number == directory.number:
                return guess
    cookie = 0
    while True:
        page = expect(
            await view.call(wire.ReadDirectory(directory.parent, cookie, DIRECTORY_PAGE_ENTRIES_MAX)), wire.Entries
        )
        for entry in page.entries:
            if entry.inode.number == directory.number:
                return directory.parent, entry.name
        if page.complete or not page.entries:
            raise _unknown_path()
        cookie = page.entries[-1].cookie


def _unknown_path() -> NamespaceRefusal:
    return NamespaceRefusal(errno.EACCES, "the directory's earlier path is unknown; enter the snapshot from above it")
