"""Conflict branches: the folders of this node in `unshipped`, as the verbs about conflicts show and end them.

Rules: a branch lies on one node, which its id names. Only folders with a name that this program gives are branches, and
one is deleted only when somebody says that the winner is to be kept.
"""

import re
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, Protocol

import attrs
import trio

from dwd.model.errors import NothingToDo, Refusal, UnknownConflict
from dwd.model.ids import NodeId
from dwd.model.kept import KeptFolder
from dwd.model.region import RegionId
from dwd.namespace import region_rows
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.conflict_operations import Keep
from dwd.wire.reports_conflicts import (
    ConflictBranch,
    ConflictListReport,
    ConflictReport,
    ConflictResolveReport,
    ConflictRow,
    ConflictVersion,
)

_NAME: Final = re.compile(r"(?:realm-\d+-epoch-\d+-)?region-(?P<home>\d{1,4})(?:-differed-[0-9a-f]+)?")
_ID: Final = re.compile(r"(?P<node>[0-9]{1,4}):(?P<name>.*)")
_LISTED_MAX: Final = 100  # branches of one node; then the list says that there are more
_PATHS_LISTED: Final = 10  # of each in a list
_PATHS_SHOWN: Final = 1000  # of one that is asked for
_PATHS_CHARACTERS_MAX: Final = 200_000  # of one answer, which has to fit a frame


class KeptFolders(Protocol):
    """Plain files of this node. All block."""

    def folders(self) -> Sequence[str]:
        """The names of those that are whole."""

    def look(self, name: str) -> KeptFolder | None:
        """What is in one; None: it is not there."""

    def remove(self, name: str) -> None:
        """Delete one. Raises StoreFailed."""


def node_of(conflict: str) -> NodeId | None:
    """Where a branch lies; None: that is not the id of one."""
    found = _ID.fullmatch(conflict)
    return None if found is None else NodeId(int(found["node"]))


@attrs.frozen
class Branches:
    """On every node, of its own."""

    node: NodeId
    metadata: Metadata
    kept: KeptFolders

    async def list(self) -> ConflictListReport:
        """All of them."""
        names = [one for one in await trio.to_thread.run_sync(self.kept.folders) if _NAME.fullmatch(one)]
        looked = [(one, await trio.to_thread.run_sync(self.kept.look, one)) for one in names[:_LISTED_MAX]]
        found = [(name, folder) for name, folder in looked if folder is not None]
        left_out = len(names) - len(looked)
        return ConflictListReport(
            conflicts=tuple(self._row(*one) for one in found),
            more=False,
            lost_updates=0,
            branches=tuple(self._branch(*one, _PATHS_LISTED, _PATHS_CHARACTERS_MAX // len(found)) for one in found),
            warning=f"node {self.node} has {left_out} more branches" if left_out else "",
        )

    async def show(self, conflict: str) -> ConflictReport:
        """One of them. Raises UnknownConflict."""
        found = await self._find(conflict)
        return ConflictReport(
            conflict=self._row(*found), branch=self._branch(*found, _PATHS_SHOWN, _PATHS_CHARACTERS_MAX)
        )

    async def refuse_diff(self, conflict: str) -> NothingToDo:
        """Why there is none. Raises UnknownConflict."""
        _, folder = await self._find(conflict)
        return NothingToDo(f"a branch is a folder of plain files: on node {self.node}, `diff -r {folder.path} MOUNT`")

    async def resolve(self, conflict: str, keep: Keep | None, take: str, *, dry_run: bool) -> ConflictResolveReport:
        """Delete one. Raises UnknownConflict, StoreFailed; Refusal: something else was asked for."""
        name, folder = await self._find(conflict)
        if keep != "winner" or take:
            raise Refusal(f"a branch is not taken back as a whole: {self._advice(name, folder)}")
        if not dry_run:
            await trio.to_thread.run_sync(self.kept.remove, name)
        return ConflictResolveReport(id=conflict, path="", removed=folder.path, dry_run=dry_run)

    async def _find(self, conflict: str) -> tuple[str, KeptFolder]:
        name = conflict.partition(":")[2]
        is_ours = node_of(conflict) == self.node and _NAME.fullmatch(name)
        folder = await trio.to_thread.run_sync(self.kept.look, name) if is_ours else None
        if folder is None:
            raise UnknownConflict(f"there is no conflict {conflict!r}, or not any more")
        return name, folder

    def _row(self, name: str, folder: KeptFolder) -> ConflictRow:
        named = _NAME.fullmatch(name)
        return ConflictRow(
            id=f"{self.node}:{name}",
            kind="branch",
            time=folder.made,
            region="" if named is None else self._name(RegionId(int(named["home"]))),
            loser=self._name(self.metadata.state.volume.region),
            kept=ConflictVersion(path=folder.path, size=folder.size, modified=folder.made, uid=folder.uid, inode=0),
            winner=None,
        )

    def _name(self, region: RegionId) -> str:
        record = region_rows.find_region(self.metadata.state, region)
        return f"region {region}" if record is None else record.name

    def _branch(self, name: str, folder: KeptFolder, count: int, characters: int) -> ConflictBranch:
        first = folder.files[:count]
        files = tuple(one for one, total in zip(first, accumulate(map(len, first)), strict=True) if total <= characters)
        return ConflictBranch(
            id=f"{self.node}:{name}",
            node=self.node,
            files=files,
            more=folder.more or len(files) < len(folder.files),
            advice=self._advice(name, folder),
        )

    def _advice(self, name: str, folder: KeptFolder) -> str:
        notes = f" ({folder.notes} has all that had changed here, also names and modes)" if folder.notes else ""
        return (
            f"look through {folder.path} on node {self.node}{notes}, and copy what is wanted onto a mount at its home; "
            f"then `dwd conflict resolve {self.node}:{name} --keep winner` deletes it"
        )
