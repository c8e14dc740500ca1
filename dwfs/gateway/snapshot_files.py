"""Access to the files of a snapshot, under the rule of dwd.statemachine.namespace.old_access."""

import attrs

from dwd.model.identity import Identity
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.namespace.acl import Acl, permits
from dwd.statemachine.namespace.old_access import OldPath
from dwfs.engine.old_access import permits_now
from dwfs.gateway.filesystem import FileSystem


class SnapshotFileSystem(FileSystem):
    """The files of a snapshot, for one request. Resolving a path checks its earlier permissions."""

    def __init__(self, snapshot: FileSystem, volume: FileSystem) -> None:
        reader = attrs.evolve(snapshot.reader, ranges=volume.reader.ranges)  # whose connections outlive the request
        super().__init__(snapshot.client, snapshot.engine, reader)
        self._current = volume.engine.namespace
        self._paths: dict[InodeNumber, OldPath] = {}

    async def lookup(self, directory: Inode, name: bytes) -> Inode | None:
        """Look up one name, and record the path of the result."""
        if (inode := await super().lookup(directory, name)) is not None:
            self._paths[inode.number] = OldPath(inode, name, self._path_of(directory))
        return inode

    async def permits(self, user: Identity, inode: Inode, wanted: int) -> bool:
        """Return whether an inode from `lookup` granted the permissions `wanted`, and the current files do too."""

        def grants(current: Inode, acl: Acl | None, bits: int) -> bool:
            return permits(current, acl, user.uid, user.is_member, bits)

        if not await super().permits(user, inode, wanted):
            return False
        return user.uid == 0 or await permits_now(self._current, self._path_of(inode), wanted, grants)

    def _path_of(self, inode: Inode) -> OldPath:
        return OldPath(inode) if inode.number == ROOT else self._paths[inode.number]
