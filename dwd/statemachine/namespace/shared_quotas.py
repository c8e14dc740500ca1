"""Quotas on directories above partitions, which span groups (ADR 63).

Each group that has a part of the tree has a row with the same id. It counts its own inodes exactly, and is told the
others' usage (dwd.partitions.feature_sync). A move changes neither group's total.
"""

from msgspec.structs import replace

from dwd.model.inode import Inode
from dwd.model.partition_ids import inode_in, partition_of
from dwd.statemachine.namespace import quotas
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import QuotaShare, SyncQuotas
from dwd.statemachine.schema.partition_table import FeatureCounts
from dwd.statemachine.schema.records import QuotaRecord
from dwd.statemachine.schema.state import State


def is_shared(quota: QuotaRecord) -> bool:
    """Return whether a quota's directory is outside all partitions, so that the root group owns it."""
    return not partition_of(quota.directory)


def is_copy(state: State, quota: QuotaRecord) -> bool:
    """Return whether a row is this group's part of a quota that the root group owns."""
    return not state.partitions.is_root and is_shared(quota)


def owned(state: State) -> list[QuotaRecord]:
    """Return the quotas whose directories are in this group."""
    return [quota for quota in state.quotas.by_id.values() if not is_copy(state, quota)]


def sync(state: State, op: SyncQuotas) -> Done:
    """Apply SyncQuotas."""
    for project in op.dropped:
        if project in state.quotas.by_id and is_copy(state, state.quotas.by_id[project]):
            state.delete_quota(project)
    for share in op.shares:
        quota = state.quotas.by_id.get(share.id) if state.partitions.is_root else _copy_of(state, share)
        if quota is not None:
            state.put_quota(
                replace(quota, bytes_elsewhere=share.bytes_elsewhere, inodes_elsewhere=share.inodes_elsewhere)
            )
            _add_partitions(state, share)
    return Done()


def _copy_of(state: State, owner: QuotaShare | QuotaRecord) -> QuotaRecord | None:
    """Return this group's row for a quota, with its limits. Return None if its directory has a newer quota."""
    known = state.quotas.of_directory(owner.directory)
    if known is not None and known.id > owner.id:
        return None
    if known is not None and known.id < owner.id:
        state.delete_quota(known.id)
    quota = state.quotas.by_id.get(owner.id) or QuotaRecord(state.index, owner.id, owner.directory)
    return replace(quota, bytes_max=owner.bytes_max, inodes_max=owner.inodes_max)


def _add_partitions(state: State, share: QuotaShare) -> None:
    """Begin to scan the partitions that are in no quota and contain none."""
    with_quotas = set(map(partition_of, state.quotas.by_directory))
    for record in filter(None, map(state.partitions.by_id.get, share.partitions)):
        is_free = record.is_visible and not record.removed and record.id not in with_quotas
        if is_free and not quotas.beginning_at(state, record.root):
            quotas.queue_scan(state, share.id, record.root)


def count_inode(counts: FeatureCounts, inode: Inode, sign: int) -> None:
    """Add an imported inode to the usage of its quota, or subtract it."""
    if inode.project:
        size, inodes, orphan_bytes = counts.usage.get(inode.project, (0, 0, 0))
        counts.usage[inode.project] = (size + sign * inode.allocated, inodes + sign, orphan_bytes)


def arrive(state: State, partition: int, counts: FeatureCounts, source: QuotaRecord | None) -> None:
    """Add an imported partition to the quota above it, and leave only that quota's exact usage in `counts`."""
    counted, counts.usage = counts.usage, {}
    if source is None:
        return
    size, inodes, _ = counted.get(source.id, (0, 0, 0))
    first, end = (keys.orphan(inode_in(bucket, 0)) for bucket in (partition, partition + 1))
    rows = (state.all_rows.get(b"I" + key[1:]) for key, _ in state.all_rows.range(first, end))
    orphans = [inode.allocated for inode in map(records.INODE.decode, filter(None, rows)) if inode.project == source.id]
    counts.usage[source.id] = usage = (size - sum(orphans), inodes - len(orphans), sum(orphans))
    quota = state.quotas.by_id.get(source.id)
    if quota is None and (quota := _copy_of(state, source)) is not None:
        quota = replace(quota, bytes_elsewhere=source.total_bytes, inodes_elsewhere=source.total_inodes)
    if quota is not None:
        _transfer(state, quota, *usage)


def leave(state: State, counts: FeatureCounts) -> None:
    """Count the usage of a released partition as that of another group."""
    for project, usage in counts.usage.items():
        if (quota := state.quotas.by_id.get(project)) is not None:
            _transfer(state, quota, *(-amount for amount in usage))


def _transfer(state: State, quota: QuotaRecord, size: int, inodes: int, orphan_bytes: int) -> None:
    state.put_quota(
        replace(
            quota,
            bytes=quota.bytes + size,
            inodes=quota.inodes + inodes,
            orphan_bytes=quota.orphan_bytes + orphan_bytes,
            bytes_elsewhere=max(0, quota.bytes_elsewhere - size),
            inodes_elsewhere=max(0, quota.inodes_elsewhere - inodes),
        )
    )
