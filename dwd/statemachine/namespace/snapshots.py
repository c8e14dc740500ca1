"""Creation and deletion of snapshots (ADR 41). `State.put` and `State.delete` save the rows that they contain."""

import errno
from collections.abc import Iterable
from typing import Final, assert_never

from dwd.model.cluster_version import BOUNDED_COMMANDS, COMBINED_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.limits import SNAPSHOTS_MAX
from dwd.model.units import NS_PER_S
from dwd.statemachine.namespace.files import ExtentEdit
from dwd.statemachine.namespace.partitions import own_inodes
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import ForgetSnapshots, SnapshotGroup
from dwd.statemachine.schema.partition_rows import ranges_of
from dwd.statemachine.schema.partition_table import BarrierStage
from dwd.statemachine.schema.protection_commands import (
    CreateSnapshot,
    DeleteSnapshot,
    DropSavedRows,
    ReviewSavedRows,
    SnapshotOperation,
)
from dwd.statemachine.schema.records import AnyRecord, SavedIndexRecord, SnapshotRecord
from dwd.statemachine.schema.state import State

_EXPIRES_MAX: Final = (1 << 63) - 1


def perform(state: State, op: SnapshotOperation) -> Done:
    """Apply a snapshot command."""
    match op:
        case CreateSnapshot():
            _create(state, op)
            return Done(value=state.index)
        case DeleteSnapshot():
            if op.id not in state.snapshots.by_id:
                raise NamespaceRefusal(errno.ENOENT)
            _delete(state, [op.id])
        case ReviewSavedRows():
            _review_rows(state, op)
        case DropSavedRows():
            _drop(state, op)
        case _:
            assert_never(op)
    return Done()


def pending_deletion(state: State) -> LogIndex:
    """Return the log index of the latest deletion of a snapshot if saved rows may remain to be dropped, or 0."""
    raw = state.store.get(keys.SNAPSHOT_DELETED)
    return LogIndex(0) if raw is None else records.ANY.decode(raw).changed


def is_unused(state: State, key: bytes, raw: bytes) -> bool:
    """Return whether no snapshot contains a saved row."""
    original, until = keys.saved_fields(key)
    return not state.snapshots_of(keys.number_of(original)).any_between(records.ANY.decode(raw).changed, until)


def index_status(state: State) -> SavedIndexRecord:
    """Return whether table 6 lists all saved rows. It lacks those of older versions and of arriving partitions."""
    raw = state.store.get(keys.SAVED_INDEX)
    return SavedIndexRecord(LogIndex(0)) if raw is None else records.SAVED_INDEX.decode(raw)


def _put_index_status(state: State, *, is_complete: bool) -> None:
    if state.version >= BOUNDED_COMMANDS:
        state.put(keys.SAVED_INDEX, records.SAVED_INDEX.encode(SavedIndexRecord(state.index, is_complete)))


def deleted_ranges(state: State) -> list[tuple[bytes, bytes]]:
    """Return the key ranges of table 6 that belong to no current or future snapshot."""
    ids = list(state.snapshots.by_id)
    gaps = zip((0, *ids), (*ids, state.volume.changed + 1), strict=True)
    return [(keys.saved_for(before + 1, b""), keys.saved_for(after, b"")) for before, after in gaps]


def _lacks_data(state: State) -> bool:
    """Return whether this region has placeholders, which must stay replaceable, or an inconsistent tree."""
    realms = (realm for realm in region_rows.realms(state).values() if realm.root)
    if any(realm.diverged_after is not None or region_rows.is_copied(state, realm) for realm in realms):
        return True
    return region_rows.is_witness(state) or any(any(state.store.range(*keys.table(t), 1)) for t in (b"b", b"c"))


def _create(state: State, op: CreateSnapshot) -> None:
    volume = state.volume
    if (volume.region and state.version < COMBINED_FEATURES) or not state.exists:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if volume.region and _lacks_data(state):
        raise NamespaceRefusal(errno.EBUSY)
    if state.partitions.spans_groups:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    _add(state, op, volume.inodes)


def create_in_group(state: State, op: SnapshotGroup) -> Done:
    """Apply SnapshotGroup."""
    barrier = state.partitions.barrier
    if (barrier.id, barrier.stage) != (op.barrier, BarrierStage.PAUSED) or op.barrier in state.snapshots.by_volume_id:
        raise NamespaceRefusal(errno.ESTALE)
    inodes = own_inodes(state) + op.inodes_elsewhere
    _add(state, op, inodes, op.barrier)
    return Done(value=inodes)


def check_new(state: State, name: str) -> None:
    """Refuse a snapshot whose name is taken (EEXIST), or that is one too many (EDQUOT)."""
    if state.snapshots.named(name) is not None:
        raise NamespaceRefusal(errno.EEXIST)
    if len(state.snapshots.by_id) >= SNAPSHOTS_MAX:
        raise NamespaceRefusal(errno.EDQUOT)


def _add(state: State, op: CreateSnapshot | SnapshotGroup, inodes: int, barrier: int = 0) -> None:
    if state.partitions.is_root:
        check_new(state, op.name)
    if not state.has_saved_rows:
        _put_index_status(state, is_complete=True)
    expires = min(state.logged + op.lifetime_s * NS_PER_S, _EXPIRES_MAX) if op.lifetime_s > 0 else 0
    contents = (state.volume.next_number, inodes, barrier)
    put_records(state, [SnapshotRecord(state.index, op.name, op.series, state.logged, expires, *contents)])


def put_records(state: State, snapshots: Iterable[SnapshotRecord]) -> None:
    """Store those of some records that this group lacks."""
    if missing := [record for record in snapshots if record.changed not in state.snapshots.by_id]:
        for record in missing:
            state.put(keys.snapshot(record.changed), records.SNAPSHOT.encode(record))
        state.snapshots = state.read_snapshots()


def forget(state: State, op: ForgetSnapshots) -> Done:
    """Apply ForgetSnapshots."""
    if state.partitions.is_root:
        raise NamespaceRefusal(errno.EINVAL)
    _delete(state, [index for index, record in state.snapshots.by_id.items() if record.volume_id in op.volume_ids])
    return Done()


def _delete(state: State, ids: Iterable[LogIndex]) -> None:
    for index in ids:
        state.delete(keys.snapshot(index))
    _request_reclaim(state)
    state.space_hints.is_trash_outdated = True
    state.snapshots = state.read_snapshots()


def _request_reclaim(state: State) -> None:
    state.put(keys.SNAPSHOT_DELETED, records.ANY.encode(AnyRecord(state.index)))


def review(state: State, partition: int) -> None:
    """Have a partition's saved rows examined, because a deletion may have missed them while they were hidden."""
    if any(any(state.store.range(first, end, 1)) for first, end in ranges_of(partition) if first.startswith(b"o")):
        _request_reclaim(state)
        _put_index_status(state, is_complete=False)


def _review_rows(state: State, op: ReviewSavedRows) -> None:
    if state.version < BOUNDED_COMMANDS:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    unused = []
    for given in op.keys:
        key = keys.saved_key_of(given) if given.startswith(keys.SAVED_INDEX) else given
        if not key.startswith(b"o"):
            continue
        if key != given:
            state.delete(given)
        if (raw := state.store.get(key)) is None:
            continue
        if is_unused(state, key, raw):
            unused.append(key)
        else:
            original, until = keys.saved_fields(key)
            state.index_saved_row(key, state.snapshots_of(keys.number_of(original)).last_before(until + 1))
    if op.scanned and op.scanned >= index_status(state).changed:
        _put_index_status(state, is_complete=True)
    _drop(state, DropSavedRows(tuple(unused), op.completes))


def _drop(state: State, op: DropSavedRows) -> None:
    edit = ExtentEdit(state)
    for key in op.keys:
        raw = state.store.get(key) if key.startswith(b"o") else None
        if raw is not None and is_unused(state, key, raw):
            state.delete(key)
            if key.startswith(b"oE"):
                edit.release(records.EXTENT.decode(raw))
    edit.finish()
    if 0 < pending_deletion(state) <= op.completes:
        state.delete(keys.SNAPSHOT_DELETED)
