"""The checks of the directories above the inodes that a squashed mount names (ADR 46).

A request names only an inode. The entry of a file is known from the lookup that found it, or else from a search.
"""

import errno
import os

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.scope import Scope
from dwd.servers.mount.link_finder import LinkFinder
from dwd.servers.mount.open_partitions import OpenPartitions
from dwd.statemachine.namespace import queries, squash
from dwd.statemachine.namespace.old_access import OldPath, current_requirements
from dwd.statemachine.namespace.partitions import check_served
from dwd.statemachine.schema.state import State
from dwd.system.runtime.time_slicing import TimeSlicer


class UnknownPath(NamespaceRefusal):
    """A refusal that `PathGuard.find` may lift."""

    def __init__(self, state: State, inode: Inode, wanted: int) -> None:
        super().__init__(errno.EACCES, "no path to it is open to the token's user")
        self.state, self.inode, self.wanted = state, inode, wanted


class UnknownPartitionPath(UnknownPath):
    """The unknown part of the path is in the root group."""


@attrs.frozen
class PathGuard:
    """The checks for one connection."""

    _scope: Scope
    _live: State
    links: LinkFinder
    partitions: OpenPartitions
    _searching: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    def check(self, state: State, inode: Inode, wanted: int) -> None:
        """Raise NamespaceRefusal unless the path of an inode in the live state or a snapshot's allows access."""
        if state is self._live and self._needs_no_path(inode):
            return
        if inode.is_directory:
            paths = [self._path_of(state, inode)]
        else:
            links = self.links.confirmed(state, inode.number)
            paths = [OldPath(inode, name, self._path_of(state, state.inode(parent))) for parent, name in links]
        if any(self._permits(state, path, wanted) for path in paths):
            return
        if not inode.is_directory and len(paths) < inode.links:
            raise UnknownPath(state, inode, wanted)
        raise NamespaceRefusal(errno.EACCES)

    def check_partition(self, state: State, inode: Inode, *, allows_expired: bool = False) -> None:
        """Raise UnknownPartitionPath unless the root group has allowed the part of a path that `check` cannot see."""
        partition = partition_of(inode.number)
        if self._live.partitions.is_root or partition in {0, partition_of(self._scope.root)}:
            return
        is_exempt = state is self._live and self._needs_no_path(inode)
        if not (is_exempt or self.partitions.contains(partition, allows_expired=allows_expired)):
            raise UnknownPartitionPath(state, inode, os.X_OK)

    async def check_above(self, state: State, partition: int) -> None:
        """In the root group, raise NamespaceRefusal unless the directories above a partition allow access."""
        record = self._live.partitions.by_id.get(partition)
        if record is None or (record.removed and state is self._live):
            raise NamespaceRefusal(errno.EACCES)
        if not record.removed:
            self.check(self._live, self._live.inode(self._live.inode(record.root).parent), os.X_OK)
        if state is self._live:
            return
        stub = state.inode(record.root)
        stub = replace(stub, mode=stub.with_permissions(0o777), xattr_bytes=0)  # its own group checks it
        self.links.add(stub.number, (stub.parent, record.name))
        while True:
            try:
                self.check(state, stub, os.X_OK)
            except UnknownPath as unknown:
                await self.find(unknown)
            else:
                return

    def may_be_open(self, inode: Inode) -> bool:
        """Return whether a file was recently in a directory that is open to the user."""
        parents = filter(None, (self._live.find_inode(parent) for parent, _ in self.links.remembered(inode.number)))
        return any(
            parent.links and self._permits(self._live, self._path_of(self._live, parent), os.X_OK) for parent in parents
        )

    async def find(self, unknown: UnknownPath) -> None:
        """Search until a check can decide.

        Raises NamespaceRefusal if the user may take no path to the inode, or another DwError without the root group.
        """
        if isinstance(unknown, UnknownPartitionPath):
            await self.partitions.confirm(partition_of(unknown.inode.number))
            return
        async with self._searching:
            if not await self._is_decided(unknown):
                await self._search(unknown)

    async def _search(self, unknown: UnknownPath) -> None:
        state, inode, slicer = unknown.state, unknown.inode, TimeSlicer()
        partition, top = 0 if inode.is_stub else partition_of(inode.number), self._scope.root
        if partition != partition_of(top) and (record := self._live.partitions.by_id.get(partition)) is not None:
            top = record.root

        def enters(number: InodeNumber) -> bool:
            directory = state.find_inode(number) if partition_of(number) in {0, partition} else None
            return directory is not None and squash.may_access(state, self._scope.user, directory, os.X_OK)

        for is_found in self.links.search(state, inode, top, enters):
            if is_found and await self._is_decided(unknown):
                return
            await slicer.pause()
            check_served(self._live, () if inode.is_stub else (inode.number,))
        if not await self._is_decided(unknown):  # it may have been removed or looked up meanwhile
            raise unknown

    async def _is_decided(self, unknown: UnknownPath) -> bool:
        state, number = unknown.state, unknown.inode.number
        if unknown.inode.is_directory:
            return bool(self.links.confirmed(state, number))
        while True:
            try:
                self.check(state, state.inode(number), unknown.wanted)
            except UnknownPath as other:
                if not other.inode.is_directory:
                    return False
                await self._search(other)
            except NamespaceRefusal:
                return True
            else:
                return True

    def _needs_no_path(self, inode: Inode) -> bool:
        if not inode.links:  # it may still be open
            return not self._live.is_in_trash(inode.number)
        return inode.uid == self._scope.user.uid and not inode.is_directory

    def _path_of(self, state: State, directory: Inode) -> OldPath:
        """Return as much of a path as this group has. Only a path in a snapshot needs its names."""
        below: dict[InodeNumber, tuple[Inode, bytes]] = {}
        while not self._is_top(directory):
            links = [(directory.parent, b"")] if state is self._live else self.links.confirmed(state, directory.number)
            if not links:
                raise UnknownPath(state, directory, os.X_OK)
            below[directory.number] = directory, links[0][1]
            if (parent := state.find_inode(links[0][0])) is None or parent.number in below:
                raise NamespaceRefusal(errno.EACCES, "the directory is not linked to the root")
            directory = parent
        path = OldPath(directory)
        for inode, name in reversed(below.values()):
            path = OldPath(inode, name, path)
        return path

    def _is_top(self, directory: Inode) -> bool:
        has_parent_here = self._live.partitions.is_root or partition_of(directory.parent) != 0
        return directory.number in {self._scope.root, ROOT} or not has_parent_here

    def _permits(self, state: State, path: OldPath, wanted: int) -> bool:
        if not all(squash.may_access(state, self._scope.user, step.inode, bits) for step, bits in path.steps(wanted)):
            return False
        if state is self._live:
            return True
        rule, inode = current_requirements(path, wanted), None
        while True:
            try:
                inode = self._current(*rule.send(inode))
            except StopIteration as end:
                return all(squash.may_access(self._live, self._scope.user, *required) for required in end.value)

    def _current(self, number: InodeNumber, entry: bytes | InodeNumber) -> Inode | None:
        if not isinstance(entry, bytes):
            return self._live.inode(entry) if self.links.is_in(self._live, number, entry) else None
        inode = queries.lookup(self._live, number, entry) if entry else self._live.find_inode(number)
        return None if inode is None or inode.is_stub else inode
