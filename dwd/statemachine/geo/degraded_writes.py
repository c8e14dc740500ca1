"""The state behind degraded writes, which a primary acknowledges without the other data region (ADR 31).

The setting is an attribute of the realm's root, so that a new primary has it. A witness stores a failover fence for
each primary that has acknowledged such writes, and votes for no successor while the fence exists.
"""

from typing import Final

import msgspec

from dwd.model.ids import LogIndex
from dwd.model.region import GeoLevel, RegionId
from dwd.statemachine.cluster.documents import find_document
from dwd.statemachine.geo import outbox
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.commands import RemoveXattr, SetXattr
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.state import State

FENCES: Final = "failover fences"  # documents, named by the primary's region id
_ATTRIBUTE: Final = b"trusted.dwd.degraded_writes"


class Fence(msgspec.Struct, frozen=True):
    """A failover fence."""

    upto: LogIndex  # file data up to this outbox index may have been acknowledged and exist only in the primary


def setting(state: State, realm: RealmRecord, *, allow: bool) -> SetXattr | RemoveXattr:
    """Return the command that allows or refuses degraded writes."""
    return SetXattr(realm.root, _ATTRIBUTE, _identity(state, realm)) if allow else RemoveXattr(realm.root, _ATTRIBUTE)


def is_allowed(state: State, realm: RealmRecord) -> bool:
    """Return whether the operator has allowed degraded writes. A witness does not know."""
    return state.find_xattr(realm.root, _ATTRIBUTE) == _identity(state, realm)


def _identity(state: State, realm: RealmRecord) -> bytes:
    """Return the attribute's value, which is void in a copy of the directory or in another group."""
    return f"{state.volume.group.hex()} {realm.id}".encode()


def sole_replica(state: State, realm: RealmRecord) -> RegionRecord | None:
    """Return the other data region, if the realm is at level Quorum and has exactly two among its voters."""
    replicas = [region for region in _replicas(state) if region.id in realm.voters]
    return replicas[0] if len(replicas) == 1 and realm.level is GeoLevel.QUORUM else None


def _replicas(state: State) -> list[RegionRecord]:
    return [region for region in region_rows.regions(state) if not region.witness and region.id != state.volume.region]


def replicated_upto(state: State) -> LogIndex:
    """Return the index that all possible successors have acknowledged. A removed voter may still campaign."""
    realms = (realm for realm in region_rows.realms(state).values() if realm.primary == state.volume.region)
    voters = {voter for realm in realms for voter in realm.voters or realm.former_voters}
    return min((region.acked for region in _replicas(state) if region.id in voters), default=outbox.common(state))


def witnesses(state: State) -> list[RegionRecord]:
    """Return the witnesses that may have a fence, which is none while a region may have an older version."""
    realms = region_rows.realms(state).values()
    is_supported = group_version.is_current(state) or any(is_allowed(state, realm) for realm in realms)
    return [region for region in region_rows.peers(state) if region.witness and is_supported]


def is_fenced(state: State, primary: RegionId) -> bool:
    """Return whether this witness has a fence for a primary."""
    return find_document(state, FENCES, str(primary)) is not None
