"""Which of the changes that come to be merged are their region's to make here.

Rules: a change does not say its realm, and its region may have taken for active-active what is not: it was a home that
has been replaced, or had that one's word. And a write may be to files of both kinds of realm. So each inode is judged
by the realm that it has here. What is not admitted is a stray where it was made, is here already, or
comes with a copy that is put off.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RealmId
from dwd.namespace import merge_rows, realms, region_rows, taking_over
from dwd.namespace.changes import NOBODY, is_kept
from dwd.namespace.commands import FileData, MakeNode, Shipped, StoreData
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.namespace.region_commands import Confirm
from dwd.namespace.state import State

_NO_FILE: Final = FileData(NOBODY)  # in the place of one that is left out: conflict copies are numbered by places


class Admission:
    """Of one run of changes, none of which is applied yet."""

    def __init__(self, state: State, origin: RegionRecord) -> None:
        self._state = state
        self._origin = origin
        self._had = dict(origin.merged)
        self._made: dict[InodeNumber, RealmRecord] = {}
        self.reached: dict[RealmId, LogIndex] = {}  # of realms with one home: the last that changes each

    def admitted(self, entries: Iterable[Shipped]) -> list[Shipped]:
        """Those that are to be applied; a write always, for its segment, but maybe without some files."""
        return [one for one in map(self._part, entries) if one is not None]

    def _part(self, entry: Shipped) -> Shipped | None:
        operation = entry.operation
        if isinstance(operation, StoreData):
            return self._written(entry, operation)
        if isinstance(operation, Confirm):
            return entry
        found = [realm for realm in map(self._realm, realms.touched(operation)) if realm is not None]
        if not all(self._admits(realm, entry.index) for realm in found):
            return None
        if found and isinstance(operation, MakeNode):
            self._made[operation.number] = found[0]
        return entry

    def _written(self, entry: Shipped, op: StoreData) -> Shipped:
        """A file that is not here must not cost the others their bytes."""
        files, meant = list(op.files), list(entry.meant or ())
        for at, (file, beside) in enumerate(zip(op.files, meant, strict=False)):
            realm = self._realm(file.number) or (self._realm(beside) if is_kept(file.number) else None)
            if not (self._may_come(file.number, beside) if realm is None else self._admits(realm, entry.index)):
                files[at], meant[at] = _NO_FILE, NOBODY
        return replace(entry, operation=replace(op, files=tuple(files)), meant=tuple(meant))

    def _may_come(self, number: InodeNumber, beside: InodeNumber) -> bool:
        """Whether a file that is not here may be when its turn comes: conflicts make it, and what it stands beside."""
        return is_kept(number) and (not beside or is_kept(beside))

    def _realm(self, number: InodeNumber) -> RealmRecord | None:
        inode = self._state.find_inode(merge_rows.directory_of(self._state, number))
        return self._made.get(number) if inode is None else region_rows.realms(self._state).get(inode.realm)

    def _admits(self, realm: RealmRecord, index: LogIndex) -> bool:
        if not realm.root:
            return False
        if realm.merges:
            return index > self._had.get(realm.id, 0) and not region_rows.is_copied(self._state, realm)
        if realm.home != self._origin.id:
            # Under its first home it may have been active-active for a time of which a whole sync has told us nothing.
            return not any(one.former for one in (realm, *taking_over.outwards(self._state, realm)))
        if index <= realm.reached or region_rows.is_copied(self._state, realm):
            return False  # a whole sync has brought it, or will
        self.reached[realm.id] = index
        return True
