"""Divergent changes: those that a realm's new primary never received from the old one.

The old primary did not ship them, or shipped them only to other regions. The caller exports the affected files before a
full resync replaces them with the new primary's rows. The state must not change during these queries, so pass a
snapshot.
"""

from collections.abc import Iterable, Iterator

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RegionId
from dwd.model.segment import NOWHERE
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.outbox import OutboxRecord
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys, records, region_rows, retention_rows
from dwd.statemachine.schema.commands import (
    LeaveWhiteout,
    Link,
    MakeNode,
    SetAttributes,
    Shippable,
    StoreData,
    Transfer,
)
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.file_commands import (
    Allocate,
    MakeUnnamed,
    ReplaceEntry,
)
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State


def unshipped(state: State, realm: RealmRecord) -> Iterator[tuple[LogIndex, OutboxRecord]]:
    """Yield, in order, the local commands that the new primary never received and that are still in the outbox.

    Commands of other realms are included, because a row names only the realm that its first file had at the time, and
    that file may have been split off since.
    """
    if realm.diverged_after is not None:
        yield from outbox.shipped(state, realm.diverged_after, 0, state.volume.outbox_bytes + 1)


def to_keep(state: State, realm: RealmRecord) -> set[InodeNumber]:
    """Return the local files whose data or link target the new primary may lack.

    On the old primary, the outbox identifies them exactly. In other regions, or if outbox rows were dropped, the result
    is every file changed since the point of divergence, some of which may be identical on the new primary. The same
    applies if the group has a witness, from which the new primary may have received writes without their data.
    """
    if realm.diverged_after is None:
        return set()
    has_witness = any(region.witness for region in region_rows.regions(state))
    if realm.diverged_as_primary and not has_witness and outbox.reaches_back(state, realm.diverged_after):
        numbers = {number for _, row in unshipped(state, realm) for number in _written_inodes(row.operation)}
        found: Iterable[Inode | None] = map(state.find_inode, numbers)
    else:
        found = changed_since(state, realm)
    return {inode.number for inode in found if inode and _is_divergent(inode, realm) and not inode.is_directory}


def has_any(state: State, primary: RegionId) -> bool:
    """Return whether this region may have divergent changes in any realm of primary `primary`."""
    return any(
        realm.primary == primary and realm.diverged_after is not None for realm in region_rows.realms(state).values()
    )


def overlaid(state: State, primary: RegionId, data: StoreData) -> set[InodeNumber]:
    """Return the files in which a resync step writes placeholders over local data that may be the only copy.

    A new primary may have received a write without its data. All its realms count, because it may have split the file
    off since.
    """
    if not has_any(state, primary):
        return set()
    return {
        file.number
        for file in data.files
        for offset, length, at in file.ranges
        if at == NOWHERE
        and not all(extent.missing for _, extent in extents_within(state, file.number, offset, offset + length))
    }


def endangered_seals(state: State, step: Transfer) -> set[InodeNumber]:
    """Return the sealed files that a resync step removes or rewrites, or whose seals it weakens."""
    if not retention_rows.is_in_use(state):
        return set()
    numbers = set(step.removed)
    for inode in step.inodes:
        known = state.find_inode(inode.number)
        if known is not None and (known.size, known.mtime) != (inode.size, inode.mtime):
            numbers.add(inode.number)
    for copy in step.constraints:
        names = {name for name, _, _ in copy.holds}
        seals = ((row, retention_rows.find_seal(state, row.number)) for row in copy.inodes)
        numbers |= {row.number for row, seal in seals if seal and (row.until < seal.until or set(seal.holds) - names)}
    return {inode.number for inode in map(state.find_inode, numbers) if inode and inode.is_sealed}


def changed_since(state: State, realm: RealmRecord) -> Iterator[Inode]:
    """Yield the inodes of a realm, including directories, that changed locally after the point of divergence."""
    inodes = (records.INODE.decode(raw) for _, raw in state.store.range(*keys.table(b"I")))
    return (inode for inode in inodes if _is_divergent(inode, realm))


def _is_divergent(inode: Inode, realm: RealmRecord) -> bool:
    return (
        realm.diverged_after is not None
        and inode.links > 0
        and inode.realm == realm.id
        and inode.changed > realm.diverged_after
    )


def _written_inodes(operation: Shippable) -> tuple[InodeNumber, ...]:
    match operation:
        case MakeNode() | Allocate() | ReplaceEntry() | LeaveWhiteout() | MakeUnnamed() | Link():
            return (operation.number,)  # a Link may have named an unnamed file
        case PutConstraints():
            return tuple(row.number for row in operation.inodes)
        case SetAttributes(number=number, size=size) if size is not None:
            return (number,)
        case StoreData(files=files):
            return tuple(file.number for file in files if file.ranges or file.inline)  # skip timestamp-only updates
        case _:
            return ()
