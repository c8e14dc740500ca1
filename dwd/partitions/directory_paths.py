"""The path of a directory of any group, now or in a snapshot. Only the entries of its ancestors are read."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

import attrs
import trio

from dwd.model.errors import NotFound, Overloaded
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.names import NAME_CHARACTERS_MAX
from dwd.model.partition_ids import partition_of
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.partitions.volume_files import VolumeFiles
from dwd.statemachine.namespace.tree_diff import components, inodes_on_path
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.directory_paths import DirectoryPathReport, DirectoryPathRequest

_PAGE_ROWS: Final = 512

_T = TypeVar("_T")


@attrs.frozen
class DirectoryPaths:
    """The handler of the command."""

    _metadata: Metadata
    _mounts: Mounts
    _groups: Groups

    async def find(self, request: DirectoryPathRequest) -> DirectoryPathReport:
        """Return the path, after the renames that mounts have buffered. Raises DwError."""
        number, volume_id = InodeNumber(request.directory), 0
        if request.snapshot:
            await self._metadata.refresh()
            if (snapshot := self._metadata.state.snapshots.named(request.snapshot)) is None:
                raise NotFound(f"there is no snapshot named {request.snapshot[:NAME_CHARACTERS_MAX]!r}")
            volume_id = snapshot.volume_id
        else:
            await self._mounts.flush()
            if partition_of(number) or request.below:
                await GroupData(self._metadata, self._groups).flush(pack=False)
        tree = _Tree(self._metadata, VolumeFiles(self._metadata, self._groups), volume_id)
        if (names := await tree.names_of(number)) is None:
            return DirectoryPathReport(path=None)
        if await tree.inode_at(names) != number:
            raise _moving(number)
        below = await tree.inode_at([*names, *components(read_name(request.below))]) if request.below else 0
        return DirectoryPathReport(path=shown_name(b"/" + b"/".join(names)), inode_below=below)


@attrs.frozen
class _Tree:
    """The current files or a snapshot."""

    _metadata: Metadata
    _files: VolumeFiles
    _snapshot: int

    async def _query(self, query: Callable[[State], _T]) -> _T:
        await trio.lowlevel.checkpoint()
        state = self._metadata.state
        if state.partitions.in_use:
            return await self._files.query(self._snapshot, 0, lambda tree, _: query(tree))
        return query(snapshot_state(state, self._snapshot) if self._snapshot else state)

    async def inode_at(self, names: Sequence[bytes]) -> int:
        inodes = await self._query(lambda state: inodes_on_path(state, names))
        return inodes[-1].number if len(inodes) > len(names) else 0

    async def names_of(self, number: InodeNumber) -> list[bytes] | None:
        upward: dict[InodeNumber, bytes] = {}
        while number != ROOT:
            inode = await self._query(partial(State.find_inode, number=number))
            if inode is None or not (inode.is_directory and inode.links):
                return None
            entry = await self._entry(number, self._parents(number, inode.parent))
            if entry is None or number in upward:
                raise _moving(number)
            parent, upward[number] = entry
            number = parent
        return list(reversed(upward.values()))

    def _parents(self, number: InodeNumber, recorded: InodeNumber) -> Sequence[InodeNumber]:
        """Return the directories that may contain one. Another group does not know the parent of a partition."""
        if recorded != ROOT or not partition_of(number):
            return (recorded,)
        state = self._metadata.state
        stub = state.find_inode(number)
        return tuple(dict.fromkeys((ROOT if stub is None else stub.parent, *state.partitions.directories, ROOT)))

    async def _entry(self, number: InodeNumber, parents: Sequence[InodeNumber]) -> tuple[InodeNumber, bytes] | None:
        for parent in parents:
            start, end = keys.rows_of(b"D", parent)
            while page := await self._query(partial(_page, start, end)):
                for key, raw in page:
                    if records.ENTRY.decode(raw).number == number:
                        return parent, keys.entry_name(key)
                start = page[-1][0] + b"\1"  # a zero byte would sort among the saved versions of that row
        return None


def _page(start: bytes, end: bytes, state: State) -> list[tuple[bytes, bytes]]:
    return list(state.store.range(start, end, _PAGE_ROWS))


def _moving(number: InodeNumber) -> Overloaded:
    return Overloaded(f"directory {number} was renamed while its path was being read; repeat the command")
