"""The conversion of a backup's rows into those of a standalone volume. Tables not named here are kept as they are."""

from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import LEAVING_REGIONS
from dwd.model.errors import DataMissing
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.region import FOUNDER, NO_REGION, ROOT_REALM, RegionAdminState, RegionId
from dwd.operations.backup.core.document_rules import Rule, rule_of
from dwd.statemachine.namespace import retention
from dwd.statemachine.namespace.files import ExtentEdit
from dwd.statemachine.schema import keys, merge_rows, records, region_rows, retention_rows, unnamed_rows
from dwd.statemachine.schema.state import State

_CLUSTER_TABLES: Final = b"ACGKNUYZd"  # CA, scrub, garbage, bricks, nodes, tokens, epochs and documents
_SESSION_TABLES: Final = b"MQ4fks"  # sessions, outcomes, journal marks, locks and leases
_REGION_TABLES: Final = b"FHRWahlmnpwxy"  # table L holds references to segments, so release_leftovers() removes it
_DERIVED_TABLES: Final = b"89"  # the daemon rebuilds them from table S
_OMITTED: Final = frozenset(_DERIVED_TABLES + _CLUSTER_TABLES + _SESSION_TABLES + _REGION_TABLES)


def is_backed_up(key: bytes) -> bool:
    """Return whether a row belongs in a backup."""
    return key[0] not in _OMITTED or rule_of(key) is not Rule.OMITTED


def check_complete(state: State) -> None:
    """Raise DataMissing if this region lacks some of the volume's data."""
    advice = "wait until `dwd geo status` shows that it has caught up, or back up another region"
    if any(region.partially_resynced for region in region_rows.regions(state) if region.is_present):
        raise DataMissing(f"this region is being resynchronized; {advice}")
    if any(any(state.store.range(*keys.table(letter), 1)) for letter in (b"b", b"c")):
        raise DataMissing(f"some file data has not been replicated to this region; {advice}")


def without_regions(key: bytes, value: bytes) -> bytes:
    """Return a row's value without references to regions and realms. Raises msgspec.DecodeError."""
    if key == keys.VOLUME:
        volume = records.VOLUME.decode(value)
        outbox = {"outbox_rows": 0, "outbox_bytes": 0, "outbox_after": LogIndex(0)}
        return records.VOLUME.encode(replace(volume, region=NO_REGION, group=b"", clock=0, **outbox))
    if key[:1] == b"I" and (inode := records.INODE.decode(value)).realm != ROOT_REALM:
        return records.INODE.encode(replace(inode, realm=ROOT_REALM))
    return value


def reserve_region_ids(state: State, last: int) -> None:
    """Record the source's regions as removed, so that new regions reuse neither their ids nor their inode numbers."""
    if state.version < LEAVING_REGIONS or last <= FOUNDER:
        return
    for number in range(FOUNDER, last + 1):
        fields = (
            RegionId(number),
            f"former-{number}",
            (),
            VolumeId(bytes([number]) * 16),
            b"",
            RegionAdminState.REMOVED,
        )
        region_rows.put_region(state, records.RegionRecord(state.index, *fields, witness=False, joined=0))


def pin_above_realms(state: State) -> None:
    """Extend the pins that ended at the roots of the source's realms to the root of the volume."""
    for number in [number for number, seal in retention_rows.seals(state) if not seal.parents]:
        retention.pin_above(state, number)


def release_leftovers(state: State) -> None:
    """Release what only the source's sessions and regions referred to: unnamed files and data kept for rollback."""
    unnamed_rows.orphan_all(state)
    for key, raw in state.store.range(*keys.table(b"L")):
        edit = ExtentEdit(state)
        for extent in merge_rows.held(merge_rows.CHANGE.decode(raw)):
            edit.release(extent)
        edit.finish()
        state.delete(key)
    state.put_volume()
