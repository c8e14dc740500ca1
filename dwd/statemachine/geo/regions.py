"""Replicated membership of a group of regions."""

import errno
from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import COMBINED_FEATURES, EXTERNAL_STORAGE, LEAVING_REGIONS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, VolumeId, inode_bucket, inode_number
from dwd.model.limits import AUTHORITY_BYTES_MAX, REGION_NAME_CHARACTERS_MAX
from dwd.model.region import (
    FOUNDER,
    REGIONS_MAX,
    ROOT_REALM,
    GeoLevel,
    RealmMode,
    RegionAdminState,
    RegionId,
    region_bucket,
)
from dwd.model.schedule import DAY_MINUTES, with_rate
from dwd.statemachine.cluster.bricks import has_bucket
from dwd.statemachine.cluster.documents import find_document, put_document
from dwd.statemachine.geo import realms
from dwd.statemachine.schema import group_version, region_rows, retention_rows, unnamed_rows
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.region_commands import CreateRegionGroup, JoinRegionGroup, LimitRegion, PutRegion
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.version_check import check_seen

_GROUP_BYTES: Final = 16


def found_regions(state: State, op: CreateRegionGroup) -> Done:
    """Make this volume the first region and the root's primary. Others get its existing contents by full resync."""
    _check_standalone(state, op.group)
    founder = founder_id(state)
    _check_name(state, founder, op.name)
    state.volume.region, state.volume.group = founder, op.group
    state.volume.outbox_after = state.index
    state.volume.clock = state.logged
    no_volume = VolumeId(b"")
    record = RegionRecord(
        state.index, founder, op.name, (), no_volume, b"", RegionAdminState.ACTIVE, witness=False, joined=state.time
    )
    region_rows.put_region(state, record)
    settings = (RealmMode.HOME, GeoLevel.LOCAL)
    root = RealmRecord(state.index, ROOT_REALM, ROOT, founder, 1, *settings, forwards=False, reached=state.index)
    region_rows.put_realm(state, root)
    if combined_features(state):
        put_document(state, group_version.RECORD)
    # An older region could not receive an unnamed file.
    return Done(orphans=() if group_version.is_current(state) else unnamed_rows.orphan_all(state), value=founder)


def founder_id(state: State) -> RegionId:
    """Return the id with which this volume founds a group. A former region keeps its id, and so its inode bucket."""
    if state.version >= LEAVING_REGIONS and region_rows.is_former_region(state):
        return RegionId(inode_bucket(InodeNumber(state.volume.next_number)) + 1)
    return FOUNDER


def combined_features(state: State) -> list[str]:
    """Return the features in use that a region can have only from cluster version COMBINED_FEATURES."""
    in_use = {
        "snapshots": state.has_saved_rows,
        "quotas": state.quotas.by_id,
        "a bucket brick": state.version >= EXTERNAL_STORAGE and has_bucket(state),
        "retention or legal holds": retention_rows.is_in_use(state),
        "the HIPAA profile": find_document(state, COMPLIANCE_PROFILES, "hipaa"),
    }
    return [name for name, is_used in in_use.items() if is_used]


def has_own_history(state: State) -> bool:
    """Return whether an empty volume has snapshots, a quota or a seal, which joining a group would destroy."""
    return state.has_saved_rows or bool(state.quotas.by_id) or retention_rows.is_in_use(state)


def _check_standalone(state: State, group: bytes) -> None:
    if state.volume.region:
        raise NamespaceRefusal(errno.EEXIST)
    if state.volume.is_leaving_group:
        raise NamespaceRefusal(errno.EBUSY)
    if state.partitions.in_use or (state.version < COMBINED_FEATURES and combined_features(state)):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if not state.exists or len(group) != _GROUP_BYTES:
        raise NamespaceRefusal(errno.EINVAL)


def enter_regions(state: State, op: JoinRegionGroup) -> Done:
    """Add this empty volume to a group as a region. It then needs a full resync from each primary."""
    _check_standalone(state, op.group)
    if state.version >= LEAVING_REGIONS and region_rows.is_former_region(state):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if state.inode(ROOT).size or state.volume.inodes > 1 or has_own_history(state):
        raise NamespaceRefusal(errno.ENOTEMPTY)
    if not 1 < op.region <= REGIONS_MAX or op.region not in {region.id for region in op.regions}:
        raise NamespaceRefusal(errno.EINVAL)
    if not any(realm.id == ROOT_REALM and realm.root == ROOT for realm in op.realms):
        raise NamespaceRefusal(errno.EINVAL)
    volume = state.volume
    volume.region, volume.group, volume.seed = op.region, op.group, op.seed
    volume.next_number = inode_number(region_bucket(op.region), 1)
    volume.clock = state.logged
    primaries = {realm.primary for realm in op.realms}
    is_witness = any(region.id == op.region and region.witness for region in op.regions)
    for region in op.regions:
        region_rows.put_region(state, _recorded(state, region, torn=region.id in primaries and not is_witness))
    for realm in op.realms:
        region_rows.put_realm(state, realms.recorded(state, realm))
    return Done(value=op.region)


def put_region(state: State, op: PutRegion) -> Done:
    """Register a region or update its record, preserving its cursors."""
    if not state.volume.region or not 1 <= op.id <= REGIONS_MAX or len(op.ca_certificates) > AUTHORITY_BYTES_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    known = region_rows.find_region(state, op.id)
    if known is not None and not known.is_present:
        raise NamespaceRefusal(errno.EEXIST)
    check_seen(op.seen, known)
    _check_name(state, op.id, op.name)
    region_rows.put_region(state, _recorded(state, op, torn=False, known=known))
    return Done(value=op.id)


def _check_name(state: State, region: RegionId, name: str) -> None:
    if not 0 < len(name) <= REGION_NAME_CHARACTERS_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    if any(record.is_present and record.name == name and record.id != region for record in region_rows.regions(state)):
        raise NamespaceRefusal(errno.EEXIST)


def _recorded(state: State, op: PutRegion, *, torn: bool, known: RegionRecord | None = None) -> RegionRecord:
    joined = state.time if known is None else known.joined
    fields = (op.name, op.addresses, op.volume, op.ca_certificates, op.admin_state, op.witness, joined)
    if known is None:
        return RegionRecord(state.index, op.id, *fields, partially_resynced=torn)
    progress = (
        known.applied,
        known.acked,
        known.partially_resynced,
        known.basis,
        known.copied,
        known.marks,
        known.limits,
    )
    return RegionRecord(
        state.index, op.id, *fields, *progress, known.merging, known.passed, known.merged, known.copied_parts
    )


def limit_region(state: State, op: LimitRegion) -> Done:
    """Set a bandwidth limit for the link to another region. The outcome's value is that region's id."""
    known = region_rows.find_region(state, op.region)
    if known is None or not known.is_present or op.region == state.volume.region:
        raise NamespaceRefusal(errno.ENOENT)
    if op.rate < 0 or not 0 <= op.begins < DAY_MINUTES or not 0 <= op.ends < DAY_MINUTES:
        raise NamespaceRefusal(errno.EINVAL)
    limits = with_rate(known.limits, op.rate, op.begins, op.ends)
    region_rows.put_region(state, replace(known, changed=state.index, limits=limits))
    return Done(value=op.region)


def next_region(state: State) -> RegionId:
    """Return the id for the next region to join. A value above REGIONS_MAX means that the group is full."""
    return RegionId(max((region.id for region in region_rows.regions(state)), default=FOUNDER) + 1)
