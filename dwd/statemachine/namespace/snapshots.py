"""Creation and deletion of snapshots (ADR 41). `State.put` and `State.delete` save the rows that they contain."""

import errno
from typing import Final, assert_never

from dwd.model.cluster_version import COMBINED_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.limits import SNAPSHOTS_MAX
from dwd.model.units import NS_PER_S
from dwd.statemachine.namespace.files import ExtentEdit
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot, DropSavedRows, SnapshotOperation
from dwd.statemachine.schema.records import AnyRecord, SnapshotRecord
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
            state.delete(keys.snapshot(op.id))
            state.put(keys.SNAPSHOT_DELETED, records.ANY.encode(AnyRecord(state.index)))
            state.snapshots = state.read_snapshots()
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
    return not state.snapshots.any_between(records.ANY.decode(raw).changed, keys.saved_fields(key)[1])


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
    if state.snapshots.named(op.name) is not None:
        raise NamespaceRefusal(errno.EEXIST)
    if len(state.snapshots.by_id) >= SNAPSHOTS_MAX:
        raise NamespaceRefusal(errno.EDQUOT)
    expires = min(state.logged + op.lifetime_s * NS_PER_S, _EXPIRES_MAX) if op.lifetime_s > 0 else 0
    record = SnapshotRecord(state.index, op.name, op.series, state.logged, expires, volume.next_number, volume.inodes)
    state.put(keys.snapshot(state.index), records.SNAPSHOT.encode(record))
    state.snapshots = state.read_snapshots()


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
