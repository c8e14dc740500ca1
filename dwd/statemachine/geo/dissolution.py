"""The return of a group's last region to a standalone volume (ADR 14).

One command ends the membership. The rows that only regions use are then purged in batches, during which the volume
record has a group id but no region id. The region records remain as tombstones, so that no region id, and therefore no
inode number, is issued twice.
"""

import errno
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import NO_REGION, ROOT_REALM, RegionAdminState
from dwd.statemachine.geo import merge, realms
from dwd.statemachine.namespace import leases, retention, shadowed_extents
from dwd.statemachine.schema import keys, merge_rows, records, region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import DissolveRegionGroup, PurgeRegionRows
from dwd.statemachine.schema.state import State

_PURGED_TABLES: Final = b"LFWahlmnpwxy"  # L comes first, because removing one of its rows also removes rows of W
_PURGED_ROWS_MAX: Final = 256  # per command; a row of table L or F can be large
_SCANNED_INODES_MAX: Final = 2048  # per command


def obstacle(state: State) -> str:
    """Return why this region cannot become a standalone volume now, or an empty string if it can."""
    if region_rows.has_peers(state):
        return "the group has other regions"
    if region_rows.is_witness(state):
        return "a witness has no files"
    if any(realm.root and realms.is_partially_resynced(state, realm) for realm in region_rows.realms(state).values()):
        return "its last full resync did not finish; run `dwd region promote --force` to accept the files as they are"
    if shadowed_extents.is_any(state):
        return "the daemon has yet to restore the previous contents of files whose latest data never arrived"
    return ""


def dissolve(state: State, op: DissolveRegionGroup) -> Done:
    """End this region's membership. Refused with ENOENT if it is not in that group, and EBUSY if it cannot leave."""
    volume = state.volume
    if not volume.region or volume.group != op.group:
        raise NamespaceRefusal(errno.ENOENT)
    if obstacle(state):
        raise NamespaceRefusal(errno.EBUSY)
    remove_regions(state, including_local=True)
    roots = [realm.root for realm in region_rows.realms(state).values()]
    region_rows.delete_realms(state)
    for root in sorted(roots):
        retention.pin_above(state, root)
    volume.region, volume.clock = NO_REGION, 0
    volume.outbox_rows, volume.outbox_bytes, volume.outbox_after = 0, 0, LogIndex(0)
    leases.recall(state, leases.in_force(state))  # a lease tells its mount which inodes are read-only in this region
    return Done()


def remove_regions(state: State, *, including_local: bool) -> None:
    """Mark regions as removed. A region that never had a peer leaves no tombstone."""
    regions = list(region_rows.regions(state))
    if including_local and len(regions) == 1:
        region_rows.delete_region(state, regions[0].id)
        return
    for region in regions:
        if region.is_present and (including_local or region.id != state.volume.region):
            region_rows.put_region(state, replace(region, changed=state.index, admin_state=RegionAdminState.REMOVED))


def purge(state: State, op: PurgeRegionRows) -> Done:
    """Purge one batch. The outcome's value is the next command's `after`. Refused with ENOENT once none is left."""
    if not state.volume.is_leaving_group or state.volume.group != op.group:
        raise NamespaceRefusal(errno.ENOENT)
    if _purge_tables(state):
        return Done(value=op.after)
    rows = list(state.store.range(keys.inode(InodeNumber(op.after + 1)), keys.table(b"I")[1], _SCANNED_INODES_MAX))
    for inode in (records.INODE.decode(raw) for _, raw in rows):
        if inode.realm != ROOT_REALM:
            state.change(inode, realm=ROOT_REALM)
    if len(rows) == _SCANNED_INODES_MAX:
        return Done(value=keys.number_of(rows[-1][0]))
    state.volume.group = b""
    state.put_volume()
    return Done()


def _purge_tables(state: State) -> bool:
    """Delete a batch of rows from the first table that has any, and return whether there was one."""
    for letter in _PURGED_TABLES:
        rows = list(state.store.range(*keys.table(bytes([letter])), _PURGED_ROWS_MAX))
        for key, raw in rows:
            if key.startswith(b"L"):
                merge.forget(state, key, merge_rows.CHANGE.decode(raw))
            else:
                state.delete(key)
        if rows:
            return True
    return False
