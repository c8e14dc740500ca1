"""What a realm's new home never had: changes that the old home did not ship, or shipped to others only.

Before a whole sync puts the new home's rows in their place, whoever drives it copies these files aside. Give this a
state that does not change meanwhile (a snapshot).
"""

from collections.abc import Iterable, Iterator

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RegionId
from dwd.model.segment import NOWHERE
from dwd.namespace import keys, outbox, records, region_rows
from dwd.namespace.commands import MakeNode, SetAttributes, Shippable, StoreData
from dwd.namespace.outbox import OutboxRecord
from dwd.namespace.queries import extents_within
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State


def unshipped(state: State, realm: RealmRecord) -> Iterator[tuple[LogIndex, OutboxRecord]]:
    """Every command of ours that the new home never had, in order, as far as the outbox reaches back.

    Also those of other realms: a row says where its first file was then, and that may have been set apart since.
    """
    if realm.stray is not None:
        yield from outbox.shipped(state, realm.stray, 0, state.volume.outbox_bytes + 1)


def to_keep(state: State, realm: RealmRecord) -> set[InodeNumber]:
    """Files that are here, with bytes or a target that the new home may not have.

    At the old home the outbox tells them exactly. Elsewhere, or when rows of it were dropped, they are all that changed
    since we had no more than the new home: some may be as they are there. So it is beside a witness, from which the new
    home may have writes without their bytes.
    """
    if realm.stray is None:
        return set()
    has_witness = any(one.witness for one in region_rows.regions(state))
    if realm.strays_are_ours and not has_witness and outbox.reaches_back(state, realm.stray):
        numbers = {number for _, row in unshipped(state, realm) for number in _written(row.operation)}
        found: Iterable[Inode | None] = map(state.find_inode, numbers)
    else:
        found = changed_since(state, realm)
    return {inode.number for inode in found if inode and _is_stray(inode, realm) and not inode.is_directory}


def has_any(state: State, home: RegionId) -> bool:
    """Whether we may have something of a region's realms that it has not."""
    return any(one.home == home and one.stray is not None for one in region_rows.realms(state).values())


def overlaid(state: State, home: RegionId, data: StoreData) -> set[InodeNumber]:
    """Files in which this step of a whole sync lays missing bytes over some of ours, which may be the only ones.

    A new home may have had a write without its bytes. Any of its realms counts: it may have set the file apart since.
    """
    if not has_any(state, home):
        return set()
    return {
        file.number
        for file in data.files
        for offset, length, at in file.ranges
        if at == NOWHERE
        and not all(extent.missing for _, extent in extents_within(state, file.number, offset, offset + length))
    }


def changed_since(state: State, realm: RealmRecord) -> Iterator[Inode]:
    """All of a realm that has changed here since we had no more than its new home: directories, too."""
    every = (records.INODE.decode(raw) for _, raw in state.store.range(*keys.table(b"I")))
    return (inode for inode in every if _is_stray(inode, realm))


def _is_stray(inode: Inode, realm: RealmRecord) -> bool:
    return realm.stray is not None and inode.links > 0 and inode.realm == realm.id and inode.changed > realm.stray


def _written(operation: Shippable) -> tuple[InodeNumber, ...]:
    match operation:
        case MakeNode(number=number):
            return (number,)
        case SetAttributes(number=number, size=size) if size is not None:
            return (number,)
        case StoreData(files=files):
            return tuple(file.number for file in files if file.ranges or file.inline)  # else only times
        case _:
            return ()
