"""Removal of active-active change history when a full resync replaces the rows that it describes."""

from collections.abc import Set as AbstractSet

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RealmId, RegionId, VersionVector
from dwd.statemachine.cluster.version import WITH_PARTIAL_RESYNCS, all_apply_as
from dwd.statemachine.geo import merge, primary_change, realms
from dwd.statemachine.namespace import files
from dwd.statemachine.schema import keys, merge_rows, region_rows
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.statemachine.schema.merge_rows import ChangeRecord
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.undo import FILE_TABLES


def begin_again(state: State, origin: RegionId, source_position: VersionVector) -> None:
    """Drop all change history and move the cursors to the source's position, which the copied rows reflect.

    This ends a copy without a cut (dwd.statemachine.geo.stable_cut), used when either region runs an older version. It
    is correct only if no region wrote during the copy.
    """
    for key, raw in list(state.store.range(*keys.table(b"L"))):
        merge.forget(state, key, merge_rows.CHANGE.decode(raw))
    primaries = {realm.primary for realm in region_rows.realms(state).values()}
    local_position = primary_change.seen(state)
    for region, index in source_position:
        if region in {origin, state.volume.region, *merge.copied_from(state)}:
            continue
        if region in primaries and index > dict(local_position).get(region, 0):
            primary_change.tear(state, region, local_position)  # these rows lacked its changes to its own realms
        known = region_rows.find_region(state, region)
        if known is not None:
            merged = _realms_ahead_of_cursor(state, origin, known, index)
            region_rows.put_region(state, replace(known, changed=state.index, applied=index, merged=merged))


def _realms_ahead_of_cursor(
    state: State, origin: RegionId, region: RegionRecord, cursor: LogIndex
) -> tuple[tuple[RealmId, LogIndex], ...]:
    """Return the realms not copied from `origin` that are ahead of a region's new cursor, with their positions."""
    if not all_apply_as(state, WITH_PARTIAL_RESYNCS):
        return ()
    before = dict(region.merged)
    others = (realm.id for realm in region_rows.realms(state).values() if realm.merges and realm.primary != origin)
    positions = ((realm, max(region.applied, before.get(realm, region.applied))) for realm in sorted(others))
    return tuple((realm, index) for realm, index in positions if index > cursor)


def forget_divergent(state: State) -> None:
    """Drop the history of realms that turned out to be single-primary: the primary's rows will replace them."""
    divergent = {realm.id for realm in region_rows.realms(state).values() if realm.diverged_after is not None}
    divergent -= {realm.id for realm in region_rows.realms(state).values() if realm.merges and realm.root}
    if divergent and all_apply_as(state, WITH_PARTIAL_RESYNCS):
        forget_realms(state, divergent)


def forget_realms(state: State, numbers: AbstractSet[RealmId]) -> None:
    """Drop the history of these realms. A write that spans other active-active realms keeps its other files."""
    for key, raw in list(state.store.range(*keys.table(b"L"))):
        record = merge_rows.CHANGE.decode(raw)
        inodes = (state.find_inode(merge_rows.directory_of(state, inode)) for inode in realms.touched(record.operation))
        found = {inode.number: inode.realm for inode in inodes if inode is not None}
        affected = {number for number, realm in found.items() if realm in numbers}
        if affected and not any(merge.merges(state, realm) for realm in set(found.values()) - numbers):
            merge.forget(state, key, record)
        elif affected and isinstance(record.operation, StoreData):
            _forget_files(state, key, record, record.operation, affected)


def _forget_files(state: State, key: bytes, record: ChangeRecord, op: StoreData, numbers: set[InodeNumber]) -> None:
    """Remove some files from the record of a write, as if they were in a single-primary realm."""
    dropped_rows = {k: old for k, old in record.before if k[:1] in FILE_TABLES and keys.number_of(k) in numbers}
    edit = files.ExtentEdit(state)
    for extent in merge_rows.held(replace(record, before=tuple(dropped_rows.items()), source=None)):
        edit.release(extent)
    edit.finish()
    remaining = replace(op, files=tuple(FileData(f.number) if f.number in numbers else f for f in op.files))
    before = tuple(row for row in record.before if row[0] not in dropped_rows)
    state.put(key, merge_rows.CHANGE.encode(replace(record, changed=state.index, operation=remaining, before=before)))
