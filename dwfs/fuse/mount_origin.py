"""The value of the attribute with which `dwd` resolves a path on this mount."""

import attrs
import msgspec

from dwd.model.ids import InodeNumber
from dwd.wire.mount_origin import MountOrigin
from dwfs.engine.assembly import Engine
from dwfs.engine.snapshot_files import SnapshotFile


@attrs.define(eq=False)
class Origins:
    """The answers of one mount. The volume and the snapshot are set once it has connected."""

    _engine: Engine
    volume: bytes = b""
    snapshot: str = ""

    async def of_inode(self, number: InodeNumber) -> bytes:
        """Describe an inode outside .snapshots. Raises DwError."""
        root = self._engine.root
        if number == root or (await self._engine.inodes.get(number)).is_directory:
            return msgspec.msgpack.encode(MountOrigin(self.volume, number, snapshot=self.snapshot))
        return msgspec.msgpack.encode(MountOrigin(self.volume, root, snapshot=self.snapshot, file=number))

    def of_snapshot_file(self, file: SnapshotFile) -> bytes:
        """Describe a .snapshots directory, or anything below one."""
        names = tuple(name for _, _, name in file.links())[::-1]
        snapshot = "" if file.snapshot is None else file.snapshot.name
        return msgspec.msgpack.encode(MountOrigin(self.volume, file.top, names, snapshot, lists_snapshots=not snapshot))
