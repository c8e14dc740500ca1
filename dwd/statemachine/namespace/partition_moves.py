"""The steps that move a partition from one group to another (ADR 63).

At most one group serves a partition (invariant N15). The source group freezes it before the target group activates it,
and resumes only after the target group has canceled the move. The target group's log thus decides each move.
"""

import errno
from typing import Final, assert_never

from msgspec.structs import astuple, replace

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, LeaseId, SegmentId, SessionId
from dwd.model.inode import STUB
from dwd.model.partition_ids import GENERATIONS_END, GROUP_IDS_END, group_of_index, partition_of, root_name
from dwd.statemachine.namespace import (
    leases,
    partition_seals,
    partitions,
    pending_conversions,
    policies,
    sessions,
    shared_quotas,
    snapshots,
    tree,
)
from dwd.statemachine.schema import keys, partition_rows, records, shared_rows, unnamed_rows
from dwd.statemachine.schema.commands import CloseSession, OpenSession
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import (
    ActivatePartition,
    BeginImport,
    CancelExport,
    CancelImport,
    DrainPartition,
    FreezePartition,
    ImportRows,
    Inheritance,
    MoveOperation,
    PlanMove,
    PublishMove,
    PurgePartition,
    ReleasePartition,
)
from dwd.statemachine.schema.partition_table import (
    ARRIVAL,
    HANDOVER,
    ArrivalRecord,
    FeatureCounts,
    HandoverRecord,
    PartitionRecord,
    Residency,
    Totals,
    arrival_key,
    handover_key,
)
from dwd.statemachine.schema.records import LockHolderRecord, LockHolderState, PolicyRecord
from dwd.statemachine.schema.state import State

COUNTED: Final = (b"E", b"I", b"oE", b"u")  # the prefixes of the rows that make up `Totals`
_STUB_ROWS: Final = 4  # read in addition by a purge; changing this requires a new cluster version
_PURGED_ROWS: Final = 512  # per command; changing this requires a new cluster version


def perform(state: State, op: MoveOperation) -> Done:  # noqa: C901, PLR0912 - one case per step
    """Apply a step."""
    if not state.partitions.in_use:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if state.partitions.barrier.stage and _waits_for_barrier(op):
        raise NamespaceRefusal(errno.EAGAIN)
    match op:
        case PlanMove():
            return _plan(state, op)
        case CancelImport():
            return _cancel_import(state, op)
        case CancelExport():
            return _cancel_export(state, op)
        case BeginImport():
            _begin_import(state, op)
        case ImportRows():
            _import(state, op)
        case DrainPartition():
            _drain(state, op)
        case FreezePartition():
            _freeze(state, op)
        case ActivatePartition():
            _activate(state, op)
        case ReleasePartition():
            _release(state, op)
        case PublishMove():
            _publish(state, op)
        case PurgePartition():
            _purge(state, op.partition)
        case _:
            assert_never(op)
    return Done()


def _waits_for_barrier(op: MoveOperation) -> bool:
    """Return whether a step could leave the groups' states at a write barrier inconsistent with each other."""
    return isinstance(op, PlanMove | FreezePartition) or (isinstance(op, PublishMove) and not op.moved)


def obstacle(state: State, record: PartitionRecord) -> str:
    """Return why a partition cannot leave the group that serves it, or "" if it can."""
    root = state.find_inode(record.root)
    if record.removed or root is None:
        return "its directory has been removed"
    quota = state.quotas.by_id.get(root.project)
    has_features = state.has_saved_rows or root.retention or (quota is not None and shared_quotas.is_shared(quota))
    reasons = (
        (
            has_features and state.version < SPANNING_FEATURES,
            f"snapshots, seals and outer quotas need cluster version {SPANNING_FEATURES}; run `dwd upgrade finalize`",
        ),
        (state.quotas.scanning or state.quotas.pending, "a new quota is still being counted; try again later"),
        (
            state.converting or pending_conversions.find(state, record.root) is not None,
            "data is being converted to another protection; try again later",
        ),
        (record.generation + 1 >= GENERATIONS_END, f"it has changed groups {record.generation} times, the limit"),
    )
    return next((text for applies, text in reasons if applies), "")


def _plan(state: State, op: PlanMove) -> Done:
    record = state.partitions.by_id.get(op.partition)
    if record is None or record.removed or not state.partitions.is_root:
        raise NamespaceRefusal(errno.ENOENT)
    if record.target:
        raise NamespaceRefusal(errno.EBUSY)
    if not record.group < op.target < GROUP_IDS_END:
        raise NamespaceRefusal(errno.EINVAL)
    if record.is_visible and obstacle(state, record):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    partitions.put_partition(state, replace(record, target=op.target, plan=state.index))
    return Done(value=state.index)


def _record_at_stage(state: State, partition: int, attempt: int, *residencies: Residency) -> PartitionRecord:
    """Return a partition's record if the move is at one of these stages in this group."""
    record = state.partitions.by_id.get(partition)
    if record is None or record.attempt != attempt or record.residency not in residencies:
        raise NamespaceRefusal(errno.ESTALE)
    return record


def _put(state: State, record: PartitionRecord) -> None:
    partitions.put_partition(state, record)
    state.hide_partitions()
    unnamed_rows.recount(state)


def _begin_import(state: State, op: BeginImport) -> None:
    known = state.partitions.by_id.get(op.partition)
    if state.partitions.is_root or partition_of(op.root) != op.partition:
        raise NamespaceRefusal(errno.EINVAL)
    if known is not None and (op.attempt <= max(known.ended, known.attempt) or known.generation > op.generation):
        raise NamespaceRefusal(errno.ESTALE)
    if known is not None and known.residency is not Residency.ABSENT:
        raise NamespaceRefusal(errno.EBUSY)  # the rows of a canceled move are still being purged
    ended = 0 if known is None else known.ended
    importing = (Residency.IMPORTING, op.generation)
    _put(state, PartitionRecord(state.index, op.partition, op.root, *importing, attempt=op.attempt, ended=ended))
    if state.version >= SPANNING_FEATURES:
        _put_arrival(state, op.partition, FeatureCounts())


def _put_arrival(state: State, partition: int, counts: FeatureCounts, tenure: tuple[int, ...] = ()) -> None:
    state.put(arrival_key(partition), ARRIVAL.encode(ArrivalRecord(state.index, counts, tenure)))


def _import(state: State, op: ImportRows) -> None:
    record = _record_at_stage(state, op.partition, op.attempt, Residency.IMPORTING)
    arrival = state.arrival(op.partition)
    for key, value in op.rows:
        found = partition_rows.ranged_partition(key) if value is None else partition_rows.row_partition(key, value)
        if found != op.partition or (arrival is None and key[:1] in b"or"):
            raise NamespaceRefusal(errno.EINVAL)
    totals = list(astuple(record.totals))
    for key, value in op.rows:
        if key.startswith(COUNTED):
            for raw, sign in ((state.all_rows.get(key), -1), (value, 1)):
                count_row(totals, key, raw, sign)
                if raw is not None and arrival is not None and key.startswith(b"I"):
                    inode = records.INODE.decode(raw)
                    shared_quotas.count_inode(arrival.counts, inode, sign)
                    partition_seals.count_inode(arrival.counts, inode, sign)
        _index_row(state, key, value)
        if arrival is not None and partition_seals.is_seal(key):
            partition_seals.import_seal(state, arrival.counts, key, value)
        elif value is None:
            state.all_rows.delete(key)
        else:
            state.all_rows.put(key, value)
    partitions.put_partition(state, replace(record, totals=Totals(*totals)))
    if arrival is not None:
        _put_arrival(state, op.partition, arrival.counts)


def _index_row(state: State, key: bytes, value: bytes | None) -> None:
    if key.startswith(b"S"):
        state.index_segment(SegmentId(keys.number_of(key)), None if value is None else records.SEGMENT.decode(value))


def count_row(totals: list[int], key: bytes, value: bytes | None, sign: int) -> None:
    """Add a row to the fields of `Totals`, or subtract it."""
    if value is None:
        return
    if key.startswith(b"I"):
        totals[0] += sign
    elif key.startswith(b"E"):
        extent = records.EXTENT.decode(value)
        totals[2 if extent.inline else 1] += sign * extent.length
    elif key.startswith(b"oE"):
        extent = records.EXTENT.decode(value)
        totals[1] += 0 if extent.inline else sign * extent.length
    else:
        totals[3] += sign * records.COUNT.decode(value).count


def add_totals(state: State, totals: Totals, sign: int) -> None:
    """Add to the counters of the group, or subtract from them."""
    state.volume.inodes += sign * totals.inodes
    state.volume.stored_bytes += sign * totals.stored_bytes
    state.volume.inline_bytes += sign * totals.inline_bytes
    shared_rows.add_to_total(state, sign * totals.shared_bytes)


def _leases_on(state: State, partition: int) -> set[LeaseId]:
    held = leases.table(state).by_id.values()
    return {lease.id for lease in held if any(partition_of(number) == partition for number in lease.numbers)}


def _drain(state: State, op: DrainPartition) -> None:
    record = state.partitions.by_id.get(op.partition)
    if record is None or not record.is_visible or op.attempt <= record.ended or op.attempt < record.attempt:
        raise NamespaceRefusal(errno.ESTALE)
    if state.partitions.is_root and op.attempt != record.plan:
        raise NamespaceRefusal(errno.ESTALE)
    partitions.put_partition(state, replace(record, residency=Residency.DRAINING, attempt=op.attempt))
    leases.recall(state, _leases_on(state, op.partition))


def _freeze(state: State, op: FreezePartition) -> None:
    """Hide the rows. A fence would not follow them, so none may exist."""
    record = _record_at_stage(state, op.partition, op.attempt, Residency.DRAINING)
    if obstacle(state, record):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    is_fenced = any(holder.state is LockHolderState.FENCED for holder in state.locks.holders.values())
    if is_fenced or leases.table(state).revoked or _leases_on(state, op.partition):
        raise NamespaceRefusal(errno.EBUSY)
    if not state.partitions.is_root:
        state.delete_entry(ROOT, root_name(op.partition))
        tree.change_directory(state, state.inode(ROOT), -1, links=-1)
    _put(state, replace(record, residency=Residency.FROZEN))
    for session in [session for session in state.locks.holders if session not in state.locks.by_session]:
        del state.locks.holders[session]
        state.delete(keys.lock_holder(session))


def _activate(state: State, op: ActivatePartition) -> None:
    record = _record_at_stage(state, op.partition, op.attempt, Residency.IMPORTING)
    arrival, inheritance = state.arrival(op.partition), op.inheritance or Inheritance((), (), None, ())
    is_uncounted = arrival is None and (op.inheritance or state.has_saved_rows)  # the version rose during the copy
    if state.all_rows.get(keys.inode(record.root)) is None or is_uncounted:
        raise NamespaceRefusal(errno.EINVAL)
    for session, label in op.sessions:
        if sessions.find_session(state, session) is None:
            if sessions.find_resumable(state, session) is not None:  # one command can fence only one session
                marks = sessions.journal_mark_rows(state, session)
                sessions.close_session(state, CloseSession(session))
                for key, raw in marks:  # a session without them would claim that nothing has been applied
                    state.put(key, raw)
            sessions.open_session(state, OpenSession(session, label, op.node))
    state.volume.next_number = max(state.volume.next_number, op.next_number)
    state.volume.has_read_levels |= op.has_read_levels
    add_totals(state, record.totals, 1)
    if arrival is not None:
        shared_quotas.arrive(state, op.partition, arrival.counts, inheritance.quota)
        snapshots.put_records(state, inheritance.snapshots)
        _put_arrival(state, op.partition, arrival.counts, (*inheritance.tenure, state.index))
    _serve(state, replace(record, arrival=op.attempt))
    if arrival is not None:
        partition_seals.arrive(state, record.root, arrival.counts, inheritance.holds)
    root = state.change(state.inode(record.root), parent=ROOT)
    if root.protection is not None and not policies.has_own(state, root):  # nothing above it has a policy here
        state.put_policy(root.number, PolicyRecord(state.index, root.protection))


def _serve(state: State, record: PartitionRecord) -> None:
    """Make a partition's rows visible, and end the locks and unnamed files of the sessions that have been closed."""
    _put(state, replace(record, residency=Residency.ACTIVE))
    snapshots.review(state, record.id)
    if not state.partitions.is_root:
        state.put_entry(ROOT, root_name(record.id), state.inode(record.root))
        tree.change_directory(state, state.inode(ROOT), 1, links=1)
    for session in [session for session in state.locks.by_session if session not in state.locks.holders]:
        state.put(keys.lock_holder(session), records.LOCK_HOLDER.encode(_active(state, session)))
    for session, held in list(state.locks.by_session.items()):
        if sessions.find_session(state, session) is None or state.locks.state_of(session) is LockHolderState.FENCED:
            for number in list(held):
                state.delete(keys.locks(number, session))
        if sessions.find_session(state, session) is None:
            state.delete(keys.lock_holder(session))
    for session in sorted({session for session, _ in unnamed_rows.listed(state)}):
        if sessions.find_session(state, session) is None:
            unnamed_rows.orphan_all(state, session)
    state.hide_partitions()  # reloads the locks


def _active(state: State, session: SessionId) -> LockHolderRecord:
    return LockHolderRecord(state.index, session, LockHolderState.ACTIVE)


def _cancel_import(state: State, op: CancelImport) -> Done:
    if state.partitions.is_root:
        raise NamespaceRefusal(errno.EINVAL)
    record = state.partitions.by_id.get(op.partition)
    record = record or PartitionRecord(state.index, op.partition, op.root, Residency.ABSENT)
    if record.arrival == op.attempt:
        return Done(value=1)
    if op.attempt > record.ended:
        is_importing = record.residency is Residency.IMPORTING and record.attempt <= op.attempt
        _put(
            state, replace(record, ended=op.attempt, residency=Residency.PURGING if is_importing else record.residency)
        )
    return Done()


def _cancel_export(state: State, op: CancelExport) -> Done:
    record = state.partitions.by_id.get(op.partition)
    if record is None or op.attempt < record.attempt:
        raise NamespaceRefusal(errno.ESTALE)
    is_frozen = record.residency is Residency.FROZEN
    if not record.is_visible and not (is_frozen and op.thaw and op.attempt == record.attempt):
        return Done(value=1)
    state.exported.pop(op.partition, None)
    record = replace(record, ended=max(record.ended, op.attempt))
    if is_frozen:
        _serve(state, record)
    else:
        partitions.put_partition(state, replace(record, residency=Residency.ACTIVE))
    return Done()


def _release(state: State, op: ReleasePartition) -> None:
    record = _record_at_stage(state, op.partition, op.attempt, Residency.FROZEN, Residency.PURGING, Residency.ABSENT)
    if record.residency is not Residency.FROZEN:
        return
    state.exported.pop(op.partition, None)
    add_totals(state, op.totals, -1)
    if state.partitions.is_root:
        state.change(state.inode(record.root), size=0, links=2, xattr_bytes=0, project=0, device=STUB)
        state.volume.inodes += 1
    if op.counts is not None:
        shared_quotas.leave(state, op.counts)
        partition_seals.leave(state, record.root, op.counts)
    if op.activated:
        _put_handover(state, op.activated)
    _put(state, replace(record, residency=Residency.PURGING, ended=op.attempt))


def _put_handover(state: State, activated: int) -> None:
    group, handovers = group_of_index(activated), state.partitions.handovers
    earlier = handovers[group].activated if group in handovers else 0  # concurrent moves end in any order
    handovers[group] = HandoverRecord(state.index, max(earlier, activated))
    state.put(handover_key(group), HANDOVER.encode(handovers[group]))


def _publish(state: State, op: PublishMove) -> None:
    record = state.partitions.by_id.get(op.partition)
    if record is None or not record.target or record.plan != op.attempt:
        raise NamespaceRefusal(errno.ESTALE)
    if op.moved:
        record = replace(record, group=record.target, generation=record.generation + 1)
    partitions.put_partition(state, replace(record, target=0, plan=0))


def _purge(state: State, partition: int) -> None:
    record = state.partitions.by_id.get(partition)
    if record is None or record.residency is not Residency.PURGING:
        return
    stub = partition_rows.stub_keys(state.partitions, partition)
    found: list[bytes] = []
    for first, end in partition_rows.ranges_of(partition):
        if len(found) < _PURGED_ROWS and end > record.purged:
            rows = state.all_rows.range(
                max(first, record.purged), end, _PURGED_ROWS - len(found) + _STUB_ROWS * bool(stub)
            )
            found += [key for key, _ in rows if key not in stub]
    for key in found or [key for key, _ in partition_rows.scattered_rows(state.all_rows, partition)]:
        if partition_seals.is_seal(key):
            partition_seals.discard(state, key)
        _index_row(state, key, None)
        state.all_rows.delete(key)
    if found:
        partitions.put_partition(state, replace(record, purged=found[-1] + b"\0"))
    else:
        _put(state, replace(record, residency=Residency.ABSENT, purged=b""))
