"""Keep what this region had changed, and the new home of its realm never had, before a whole sync takes its place.

Rules: nothing is overwritten before its bytes are in plain files, durably. One realm, one taking over: one folder.
So it is with files that a comparison has found to differ, for the home may be the one that is wrong.
"""

import logging
from collections.abc import Collection, Sequence
from typing import Final, Protocol

import attrs
import trio
from blake3 import blake3

from dwd.model.errors import NoSpace
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionId
from dwd.model.units import MIB
from dwd.namespace import region_rows
from dwd.namespace.locating import paths
from dwd.namespace.missing import has_missing
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State
from dwd.namespace.strays import to_keep
from dwd.services.files.reading import FileReader
from dwd.services.metadata.snapshots import Snapshots

_log = logging.getLogger("dwd")
_INCOMPLETE: Final = b"/(incomplete)"  # the folder of copies in which zeros stand for bytes that never came here
_PIECE_BYTES: Final = 4 * MIB
_DIFFERING_BYTES_MAX: Final = 1024 * MIB  # refuse: the data folder has the log and the state, too


class KeptFiles(Protocol):
    """Plain files of this node. All block, and raise StoreFailed."""

    def has(self, name: str) -> bool:
        """Whether that folder is there, whole."""

    def begin(self, name: str) -> None:
        """A new folder, in the place of one that was broken off."""

    def append(self, name: str, path: bytes, content: bytes) -> None:
        """Add bytes to the end of a file of it."""

    def link(self, name: str, path: bytes, target: bytes) -> None:
        """Add a symbolic link to it."""

    def finish(self, name: str) -> None:
        """It is complete."""


@attrs.frozen
class StrayKeeping:
    """On every node; the leader does it."""

    snapshots: Snapshots
    reader: FileReader
    state: State
    files: KeptFiles

    async def keep(self, region: RegionId) -> None:
        """All that the realms of that region have here and not there. Raises StoreFailed, SegmentLost."""
        for realm in list(region_rows.realms(self.state).values()):
            if realm.home == region and realm.stray is not None:
                await self._keep(realm)

    async def keep_differing(self, region: RegionId, numbers: Collection[InodeNumber]) -> None:
        """Before that home's take their place. Raises NoSpace, StoreFailed, SegmentLost, NamespaceRefusal."""
        found = await self.snapshots.ask(lambda state, _: _files(state, numbers))
        if (size := sum(inode.size for _, inode in found)) > _DIFFERING_BYTES_MAX:
            raise NoSpace(f"{size // MIB} MiB are too many to keep in `unshipped`")
        versions = b" ".join(b"%d:%d" % (inode.number, inode.changed) for _, inode in found)
        name = f"region-{region}-differed-{blake3(versions).hexdigest(8)}"  # the same files are kept once
        if found and not await trio.to_thread.run_sync(self.files.has, name):
            await self._fill(name, found, region)

    async def _keep(self, realm: RealmRecord) -> None:
        name = f"realm-{realm.id}-epoch-{realm.epoch}-region-{realm.home}"  # two may have taken over at one epoch
        if await trio.to_thread.run_sync(self.files.has, name):
            return
        found = await self.snapshots.ask(lambda state, _: _strays(state, realm.id))
        if found:
            await self._fill(name, found, realm.home)

    async def _fill(self, name: str, found: Sequence[tuple[bytes, Inode]], home: RegionId) -> None:
        await trio.to_thread.run_sync(self.files.begin, name)
        for path, inode in found:
            await self._copy(name, _INCOMPLETE + path if has_missing(self.state, inode.number) else path, inode)
        await trio.to_thread.run_sync(self.files.finish, name)
        _log.warning("%d files that region %d does not have are kept in unshipped/%s", len(found), home, name)

    async def _copy(self, name: str, path: bytes, inode: Inode) -> None:
        if inode.is_symlink:
            await trio.to_thread.run_sync(self.files.link, name, path, inode.target)
            return
        offset = 0
        while True:
            data = bytes(await self.reader.read(inode.number, offset, _PIECE_BYTES)) if inode.is_regular else b""
            await trio.to_thread.run_sync(self.files.append, name, path, data)
            offset += len(data)
            if len(data) < _PIECE_BYTES:
                return


def _strays(state: State, number: RealmId) -> Sequence[tuple[bytes, Inode]]:
    realm = region_rows.realms(state).get(number)
    numbers = set() if realm is None else to_keep(state, realm)
    return [(path, state.inode(one)) for one, path in sorted(paths(state, numbers).items())]


def _files(state: State, numbers: Collection[InodeNumber]) -> Sequence[tuple[bytes, Inode]]:
    """Those that are no directories. The name of one may be what is missing."""
    files = [one for one in map(state.find_inode, sorted(numbers)) if one and one.links and not one.is_directory]
    named = paths(state, [one.number for one in files])
    return [(named.get(one.number, b"/inode %d" % one.number), one) for one in files]
