"""The confinement of a scoped mount's requests and replies (ADR 46).

Changes are checked here only so that they recall no lease outside the scope. The state machine decides about them,
except for the directories above their inodes.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from operator import attrgetter
from typing import Final, get_args

from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.scope import Scope
from dwd.servers.mount.link_finder import LinkFinder
from dwd.servers.mount.open_partitions import OpenPartitions
from dwd.servers.mount.path_guard import PathGuard, UnknownPath
from dwd.statemachine.namespace import queries, scopes, squash
from dwd.statemachine.schema.commands import PutLocks, ReclaimLease, StoreData, TakeLease
from dwd.statemachine.schema.state import State
from dwd.storage.files.partition_access import PartitionAccess
from dwd.wire import messages as wire
from dwd.wire.checks import check_inode_number, check_request

_LIST: Final = os.R_OK | os.X_OK
# The queries about the inode `number`, with the permission bits that a squashed mount needs.
_PERMISSIONS: Final[dict[type, int]] = {
    **dict.fromkeys((wire.GetInode, wire.GetAccess, wire.ListXattrs, wire.ListSnapshots, wire.GetLock), 0),
    **dict.fromkeys((wire.ReadDirectory, wire.TryReadDirectory, wire.ReadHashes), _LIST),
    **dict.fromkeys((wire.Read, wire.FindData, wire.FindOldData, wire.ReadNeighbors, wire.MapShards), os.R_OK),
    **dict.fromkeys((wire.Locate, wire.ReadLocated, wire.GetFingerprints, wire.MapReads, wire.MapNeighbors), os.R_OK),
}
_CHECKED_SEPARATELY: Final = frozenset({
    wire.Lookup, wire.GetXattr, wire.ReadTree, wire.GetQuota, wire.GetPartitionQuota, wire.Mutate, wire.Store,
    wire.Batch, wire.Access, wire.SetFence, wire.CheckFences, wire.ReportWriters, wire.MarkedBatch,
})  # fmt: skip
_WITHOUT_INODES: Final = frozenset({  # or only with those that the session holds, or for which it only waits
    wire.Hello, wire.OpenSnapshot, wire.OpenGroup, wire.OpenReader, wire.Confine, wire.VolumeSpace, wire.Barrier,
    wire.Release, wire.Goodbye, wire.Recalled, wire.Measured, wire.Spans, wire.Renew, wire.Flushed,
    wire.GetPartitionMap, wire.Identify, wire.ClaimJournal, wire.GetJournalKey, wire.GetDataCertificate,
    wire.IdentifyLocal,
    wire.ReportReads,
})  # fmt: skip
if _unknown := set(get_args(wire.Request)) - _PERMISSIONS.keys() - _CHECKED_SEPARATELY - _WITHOUT_INODES:
    raise TypeError(f"each request needs a rule in {__name__}: {_unknown}")


class ScopeGuard:
    """The checks for one connection."""

    def __init__(self, scope: Scope, live: State, links: LinkFinder, partitions: PartitionAccess) -> None:
        self.scope, self._live = scope, live
        self.paths = PathGuard(scope, live, links, OpenPartitions(scope, partitions))

    def check(self, state: State, request: wire.Request) -> None:  # noqa: C901, PLR0912 - a case each
        """Raise NamespaceRefusal unless the scope allows a request to the live state or a snapshot's."""
        match request:
            case wire.Mutate():
                scopes.check_boundary(state, self.scope, request.operation)
                self._check_changed_paths(request)
            case wire.Store() | wire.Batch():
                changes = request.operations if isinstance(request, wire.Batch) else ()
                for operation in (*changes, StoreData(None, request.files)):
                    scopes.check_boundary(state, self.scope, operation)
                self._check_changed_paths(request)
            case wire.Access():
                self._check_access(state, request)
            case wire.SetFence():
                self._check_inode(state, request.number, 0)
                self._check_inode(state, state.inode(request.number).parent, os.W_OK | os.X_OK)
                is_foreign = self.scope.squash and self.scope.user.uid not in {0, state.inode(request.number).uid}
                if self.scope.read_only or is_foreign:
                    raise NamespaceRefusal(errno.EACCES)
            case wire.CheckFences() | wire.ReportWriters():  # the mount may have yet to send a file's creation
                numbers = (request.number,) if isinstance(request, wire.CheckFences) else request.numbers
                if any(map(self.is_outside, numbers)):
                    raise NamespaceRefusal(errno.EACCES, "outside the token's directory")
            case wire.Lookup():
                self._check_inode(state, request.parent, os.X_OK)
                if self.scope.squash and (entry := state.find_entry(request.parent, request.name)) is not None:
                    self.paths.links.add(entry.number, (request.parent, request.name))
            case wire.ReadDirectory() if self.scope.squash:
                self._check_inode(state, request.number, _LIST)
                for name, number in queries.names_listed(state, request.number, request.cookie, request.entries_max):
                    self.paths.links.add(number, (request.number, name))
            case wire.GetXattr():
                self._check_inode(state, request.number, os.R_OK if request.name.startswith(b"user.") else 0)
                if self.scope.squash and request.name.startswith(b"trusted."):
                    raise NamespaceRefusal(errno.ENODATA)
            case wire.ReadTree():  # `allows` filters the other directories
                self._check_inode(state, request.number, _LIST)
            case wire.GetQuota() if self.scope.project and request.project != self._project:
                raise NamespaceRefusal(errno.EACCES)
            case _:
                if (wanted := _PERMISSIONS.get(type(request))) is not None:
                    self._check_inode(state, attrgetter("number")(request), wanted)

    @property
    def _project(self) -> int | None:
        return self._live.quotas.by_directory.get(self.scope.root)

    def _check_access(self, state: State, request: wire.Access) -> None:
        for number in (request.number,) if request.target is None else (request.number, request.target[0]):
            if state.find_inode(number) is not None:  # otherwise the mount has yet to send its creation
                self._check_inode(state, number, 0)

    def _check_inode(self, state: State, number: InodeNumber, wanted: int) -> None:
        inode, scope = state.inode(number), self.scope
        if not scopes.contains(self._live, scope, inode):
            raise NamespaceRefusal(errno.EACCES, "outside the token's directory")
        if scope.squash and not squash.may_access(state, scope.user, inode, wanted):
            raise NamespaceRefusal(errno.EACCES)
        if scope.squash and wanted:
            self.paths.check_partition(state, inode)
            self.paths.check(state, inode, wanted)

    def _changed(self, request: wire.Mutate | wire.Store | wire.Batch) -> Iterator[tuple[Inode, bool]]:
        """Yield the inodes of a change whose paths count, and whether the part in this group is known to be open.

        The user's own do not count, because the mount acknowledges changes to them early.
        """
        if not self.scope.squash:
            return
        if isinstance(request, wire.Mutate):
            operations: tuple[wire.Mutation, ...] = (request.operation,)
        else:
            operations = tuple(request.operations) if isinstance(request, wire.Batch) else ()
            for file in request.files:
                check_inode_number(file.number)
                inode = self._foreign(file.number) if file.ranges or file.inline or file.mtime is not None else None
                if inode is not None:
                    yield inode, self.paths.may_be_open(inode)
        for operation in operations:
            if not isinstance(operation, TakeLease | ReclaimLease | PutLocks):
                for inode in filter(None, map(self._foreign, scopes.named_inodes(operation, self.scope))):
                    yield inode, False

    def _foreign(self, number: InodeNumber) -> Inode | None:
        inode = self._live.find_inode(number) if self._live.partitions.serves(partition_of(number)) else None
        return None if inode is None or inode.uid == self.scope.user.uid or self.is_outside(number) else inode

    def _check_changed_paths(self, request: wire.Mutate | wire.Store | wire.Batch) -> None:
        for inode, is_open in self._changed(request):
            try:
                self.paths.check_partition(self._live, inode, allows_expired=True)  # confirmed on arrival
                if not is_open:
                    self.paths.check(self._live, inode, os.F_OK)
            except NamespaceRefusal as refusal:  # after EPERM, a mount sends each of the files again by itself
                raise NamespaceRefusal(errno.EPERM if isinstance(request, wire.Store) else errno.EACCES) from refusal

    def unknown_paths(self, request: wire.Request) -> list[UnknownPath]:
        """Return what must be found before a change is checked. `check` reports any other failure."""
        unknown: list[UnknownPath] = []
        if self.scope.squash and isinstance(request, wire.Mutate | wire.Store | wire.Batch):
            with suppress(DwError):
                check_request(request)
                for inode, is_open in self._changed(request):
                    try:
                        self.paths.check_partition(self._live, inode)
                    except UnknownPath as path:
                        unknown.append(path)
                    try:
                        if not is_open:
                            self.paths.check(self._live, inode, os.F_OK)
                    except UnknownPath as path:
                        unknown.append(path)
                    except NamespaceRefusal:  # it may be lifted before the check, so the other inodes still count
                        continue
        return unknown

    def listed(self, tree: wire.Tree) -> None:
        """Record the entries that the mount receives."""
        for directory in tree.directories if self.scope.squash else ():
            for entry in directory.entries:
                self.paths.links.add(entry.number, (directory.number, entry.name))

    def needs_path(self, number: InodeNumber) -> bool:
        """Return whether a node must know a file's path to serve it."""
        return self.scope.squash and self._foreign(number) is not None

    def allows(self, number: InodeNumber) -> bool:
        """Return whether the mount may read a file or list a directory that it has not named."""
        try:
            self._check_inode(self._live, number, _LIST if self._live.inode(number).is_directory else os.R_OK)
        except NamespaceRefusal:
            return False
        return True

    def is_outside(self, number: InodeNumber) -> bool:
        """Return whether an inode exists outside the scope."""
        inode = self._live.find_inode(number)
        return inode is not None and not scopes.contains(self._live, self.scope, inode)

    def partition_map(self, access: PartitionAccess, start: int) -> wire.PartitionMap:
        """Return the map without the partitions of other directories."""
        if not self.scope.project:
            return access.map_from(start)
        if own := partition_of(self.scope.root):
            page = access.map_from(own)
            return replace(page, moved=tuple(moved for moved in page.moved if moved.id == own), complete=True)
        while True:  # a removed partition has no parent, and may be in the scope's snapshots
            page = access.map_from(start)
            inside = tuple(moved for moved in page.moved if not self.is_outside(moved.parent))
            if inside or page.complete:
                return replace(page, moved=inside)
            start = page.moved[-1].id + 1
