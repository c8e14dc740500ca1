"""Typed access to the region and realm tables."""

from collections.abc import Iterator
from typing import NoReturn

from msgspec.structs import replace

from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import ROOT_REALM, GeoLevel, RealmId, RealmMode, RegionAdminState, RegionId
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.state import State


class _RealmTable(dict[RealmId, RealmRecord]):
    """The realms by id. A realm disappears only when the group is dissolved, which fails the requests that use it."""

    def __missing__(self, realm: RealmId) -> NoReturn:
        raise Unreachable(f"realm {realm} no longer exists, because the volume has become standalone; try again")


def regions(state: State) -> Iterator[RegionRecord]:
    """Return all regions in id order, including removed ones and the local one."""
    return iter(_known(state).values())


def _known(state: State) -> dict[RegionId, RegionRecord]:
    """Return the cached region records. They are few, and every request from another region reads them often."""
    if state.known_regions is None:
        found = (records.REGION.decode(raw) for _, raw in state.store.range(*keys.table(b"R")))
        state.known_regions = {record.id: record for record in found}
    return state.known_regions


def find_region(state: State, number: RegionId) -> RegionRecord | None:
    """Return the record of a region, or None."""
    return _known(state).get(number)


def peers(state: State) -> list[RegionRecord]:
    """Return the other regions that have not been removed."""
    return [region for region in regions(state) if region.is_present and region.id != state.volume.region]


def has_peers(state: State) -> bool:
    """Return whether the volume is in a group with another region."""
    return bool(peers(state))


def is_former_region(state: State) -> bool:
    """Return whether the volume is standalone, but was in a group with other regions."""
    return not state.volume.region and bool(_known(state))


def is_witness(state: State) -> bool:
    """Return whether this region is a witness, which votes but stores no data."""
    record = find_region(state, state.volume.region)
    return record is not None and record.witness


def has_remote_copy(state: State) -> bool:
    """Return whether another region also stores the data."""
    others = (region for region in regions(state) if region.id != state.volume.region)
    return any(not region.witness and region.admin_state is not RegionAdminState.REMOVED for region in others)


def put_region(state: State, record: RegionRecord) -> None:
    """Store a region record. Open iterators continue over the previous records."""
    if record.copied_parts and not any(through for through, _ in record.copied):
        record = replace(record, copied_parts=())
    state.known_regions = dict(sorted((_known(state) | {record.id: record}).items()))
    state.put(keys.region(record.id), records.REGION.encode(record))


def delete_region(state: State, region: RegionId) -> None:
    """Delete a region record."""
    state.delete(keys.region(region))
    state.known_regions = None


def local_index_at(region: RegionRecord, index: LogIndex) -> LogIndex:
    """Return the latest known local index at which the cursor in a region's outbox was at most `index`."""
    return max(
        (local_index for remote_index, local_index in region.marks if remote_index <= index), default=LogIndex(0)
    )


def realms(state: State) -> dict[RealmId, RealmRecord]:
    """Return the cached realm records, which every change consults. The caller must not modify the result."""
    if state.known_realms is None:
        found = (records.REALM.decode(raw) for _, raw in state.store.range(*keys.table(b"H")))
        state.known_realms = _RealmTable((record.id, record) for record in found)
    return state.known_realms


def put_realm(state: State, record: RealmRecord) -> None:
    """Store a realm record."""
    known = realms(state).get(record.id)
    if record.mode is RealmMode.ACTIVE_ACTIVE or (known is not None and known.merges):
        record = replace(record, merges=True)
    if known is not None and known.renewed > record.renewed:
        # no update to the realm cancels this region's promise
        record = replace(record, promised=known.promised, promised_to=known.promised_to, renewed=known.renewed)
    realms(state)[record.id] = record
    state.put(keys.realm(record.id), records.REALM.encode(record))


def delete_realms(state: State) -> None:
    """Delete all realm records."""
    for realm in realms(state):
        state.delete(keys.realm(realm))
    state.known_realms = None


def end_merging(state: State, record: RealmRecord) -> RealmRecord:
    """Revert a realm to single-primary, because the primary that made it active-active had been replaced."""
    single = realms(state)[record.id] = replace(record, changed=state.index, mode=RealmMode.HOME, merges=False)
    put_realm(state, single)
    return single


def is_copied(state: State, realm: RealmRecord) -> bool:
    """Return whether a full resync must replace a realm's local rows. This is rare for an active-active realm."""
    primary = find_region(state, realm.primary)
    return primary is not None and primary.partially_resynced and not (realm.merges and primary.merging)


def realm_of(state: State, number: InodeNumber) -> RealmId:
    """Return the realm of an inode, or the root realm if the inode does not exist."""
    inode = state.find_inode(number)
    return ROOT_REALM if inode is None else inode.realm


def is_leased(realm: RealmRecord) -> bool:
    """Return whether the primary needs a lease to acknowledge: the realm has voters, or former ones may be active."""
    return bool(realm.voters or realm.former_voters)


def allows_lease(state: State, realm: RealmRecord | None, *, to_write: bool) -> bool:
    """Return whether mounts may lease the inodes of a realm.

    At level strong, every read must be confirmed by other regions. A write lease also requires that no other region
    makes changes or has to acknowledge them, since it would not see what the holder has buffered.
    """
    if realm is None or realm.level is GeoLevel.STRONG or realm.diverged_after is not None or is_copied(state, realm):
        return False
    if not to_write:
        return True
    is_primary = (realm.primary, realm.mode) == (state.volume.region, RealmMode.HOME) and realm.promised <= realm.epoch
    return is_primary and realm.level < GeoLevel.QUORUM and not (realm.forwards or realm.is_frozen or is_leased(realm))


def is_promised(realm: RealmRecord) -> bool:
    """Return whether acknowledged changes in a realm must survive the loss of its primary."""
    return realm.level >= GeoLevel.QUORUM or is_leased(realm)


def is_sole_writer(state: State, number: RealmId) -> bool:
    """Return whether this volume, and no other region, may change a realm now. A standalone volume may."""
    realm = realms(state).get(number)
    if realm is None:
        return not state.volume.region
    return realm.primary == state.volume.region and not (realm.merges or realm.is_frozen)


def is_realm_root(state: State, number: InodeNumber) -> bool:
    """Return whether a directory is the root of the volume or of a realm."""
    return number == ROOT or any(realm.root == number for realm in realms(state).values())


def is_replicated(state: State, inode: Inode) -> bool:
    """Return whether all regions keep an inode: it is linked, or is an unnamed file in a single-primary realm."""
    if inode.links:
        return True
    realm = realms(state).get(inode.realm)
    return realm is not None and not realm.merges and not state.is_orphan(inode.number)
