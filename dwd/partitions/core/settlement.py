"""The offline changes after which restored or recovered groups run on one node and serve each partition once.

Every function changes the state of one group. No row moves between groups, and log indexes stay as they are. A copy
that was not chosen is hidden, and its group purges it after the start, as it does after a move.
"""

import stat
from collections.abc import Callable, Collection, Mapping

import msgspec
from msgspec.structs import astuple, replace

from dwd.model.ids import ROOT, InodeNumber, LogIndex, NodeId
from dwd.model.inode import STUB, Inode
from dwd.model.partition_ids import ROOT_GROUP, root_name
from dwd.partitions.core.cuts import placements_of
from dwd.partitions.core.directory import GroupPlacement
from dwd.partitions.core.recovery_plan import Assignment, has_rows, location
from dwd.statemachine.namespace import (
    barriers,
    partition_groups,
    partition_moves,
    partition_seals,
    partitions,
    quotas,
    shared_quotas,
    tree,
)
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema import partition_commands as steps
from dwd.statemachine.schema.partition_rows import ranges_of
from dwd.statemachine.schema.partition_table import FeatureCounts, PartitionRecord, Residency, Totals, handover_key
from dwd.statemachine.schema.retention_rows import find_seal
from dwd.statemachine.schema.state import State


def end_moves(state: State) -> None:
    """Cancel this group's part of every unfinished move, and of a write barrier."""
    if state.partitions.barrier.stage:
        barriers.perform(state, steps.EndBarrier(state.partitions.barrier.id))
    while state.partitions.handovers:  # the target group may be lost
        state.delete(handover_key(state.partitions.handovers.popitem()[0]))
    for record in list(state.partitions.by_id.values()):
        if record.target:
            partition_moves.perform(state, steps.PublishMove(record.id, record.plan, moved=False))
        if record.residency is Residency.IMPORTING:
            partition_moves.perform(state, steps.CancelImport(record.id, record.attempt, record.root))
        elif record.residency in {Residency.DRAINING, Residency.FROZEN}:
            partition_moves.perform(state, steps.CancelExport(record.id, record.attempt, thaw=True))


def place_groups(root: State, node: NodeId, running: Collection[int], ended: Collection[int] = ()) -> None:
    """Make a node the only replica of the groups in `running`, and record all others as ended."""
    for group in sorted({*placements_of(root), *running, *ended}):
        placement = GroupPlacement((node,) if group in running else (), founded=True)
        document = records.DocumentRecord(root.index, msgspec.json.encode(placement))
        root.put(keys.document(keys.GROUP_PLACEMENTS, str(group)), records.DOCUMENT.encode(document))


def configure(state: State, configuration: steps.SyncGroup) -> None:
    """Replace a group's nodes and bricks, even if it has received them from a newer state of the root group."""
    ranges = (keys.table(b"K"), keys.table(b"N"), keys.documents(keys.BUCKETS), keys.documents(keys.TRASH_SETTINGS))
    for key in [key for bounds in ranges for key, _ in state.store.range(*bounds)]:
        state.delete(key)
    partitions.put_group(state, replace(state.partitions.group, synced=0))
    partition_groups.perform(state, configuration)
    state.put_volume()


def keep_assigned(state: State, planned: Mapping[int, Assignment]) -> None:
    """Serve the partitions that a plan assigns to this group, and release the others. The state has no sessions."""
    end_moves(state)
    for record in list(filter(has_rows, state.partitions.by_id.values())):
        assignment = planned[record.id]
        if assignment.group != state.partitions.group.id:
            _release(state, record)
        elif assignment.generation != record.generation:
            partitions.put_partition(state, replace(record, generation=assignment.generation))
    state.put_volume()


def _count(state: State, partition: int) -> tuple[Totals, FeatureCounts]:
    """Return what a partition adds to the counters of its group. In a move, the target group counts that."""
    totals, counts = list(astuple(Totals())), FeatureCounts()
    for first, end in ranges_of(partition):
        for key, value in state.all_rows.range(first, end) if first.startswith(partition_moves.COUNTED) else ():
            partition_moves.count_row(totals, key, value, 1)
            if key.startswith(b"I"):
                _count_features(state, counts, records.INODE.decode(value))
    return Totals(*totals), counts


def _count_features(state: State, counts: FeatureCounts, inode: Inode) -> None:
    if inode.is_sealed and (seal := find_seal(state, inode.number)) is not None:
        partition_seals.count_inode(counts, inode, 1)
        counts.retained += bool(seal.until)
        counts.held += bool(seal.holds)
        counts.holds |= {name: counts.holds.get(name, 0) + 1 for name in seal.holds}
    if (quota := state.quotas.by_id.get(inode.project)) is not None and shared_quotas.is_shared(quota):
        if not inode.links and state.is_orphan(inode.number):
            size, inodes, orphan_bytes = counts.usage.get(quota.id, (0, 0, 0))
            counts.usage[quota.id] = (size, inodes, orphan_bytes + inode.allocated)
        else:
            shared_quotas.count_inode(counts, inode, 1)


def _release(state: State, record: PartitionRecord) -> None:
    totals, counts = _count(state, record.id)
    if not (state.partitions.is_root or record.removed):
        state.delete_entry(ROOT, root_name(record.id))
        tree.change_directory(state, state.inode(ROOT), -1, links=-1)
    partitions.put_partition(state, replace(record, residency=Residency.FROZEN))
    state.hide_partitions()
    partition_moves.perform(state, steps.ReleasePartition(record.id, record.attempt, totals, counts))


def publish(root: State, planned: Mapping[int, Assignment], heartbeat: Callable[[], None]) -> None:
    """Make the root group's map follow a plan, after keep_assigned(). `heartbeat` is called after a batch of writes."""
    partitions.put_group(root, root.partitions.group)
    for partition, assignment in planned.items():
        if assignment.is_unnamed:
            _add_stub(root, assignment)
        if assignment.group is None:
            _make_empty(root, partition, heartbeat)
        group, record = assignment.group or ROOT_GROUP, root.partitions.by_id[partition]
        if (record.group, record.generation) != (group, assignment.generation):
            partitions.put_partition(root, replace(record, group=group, generation=assignment.generation))
    root.put_volume()


def _add_stub(root: State, assignment: Assignment) -> None:
    copy, (parent, name) = assignment.record, location(root, assignment)
    record = PartitionRecord(root.index, copy.id, copy.root, Residency.ABSENT, removed=copy.removed, name=name)
    partitions.put_partition(root, record)
    if not record.removed:
        like = replace(root.inode(parent), mode=stat.S_IFDIR | 0o700)
        stub = root.put_inode(replace(_empty_directory(root, record.root, parent, like), device=STUB))
        root.volume.inodes += 1
        root.put_entry(parent, name, stub)
        tree.change_directory(root, root.inode(parent), 1, links=1)


def _make_empty(root: State, partition: int, heartbeat: Callable[[], None]) -> None:
    """Have the root group serve a partition of which no group has a copy."""
    while (record := root.partitions.by_id[partition]).residency is Residency.PURGING:
        partition_moves.perform(root, steps.PurgePartition(partition))
        heartbeat()
    if not record.removed:
        stub = root.inode(record.root)
        partition_seals.set_pins(root, steps.UnpinStubs((stub.number,), root.index))
        project = quotas.enclosing(root, root.inode(stub.parent))
        empty = _empty_directory(root, record.root, stub.parent, stub)
        root.put_inode(replace(empty, changed=LogIndex(0), project=project))  # so that snapshots also show it as empty
    partitions.put_partition(root, replace(record, residency=Residency.ACTIVE))


def _empty_directory(root: State, number: InodeNumber, parent: InodeNumber, like: Inode) -> Inode:
    kept = (like.uid, like.gid, like.atime, like.mtime, like.ctime)
    return Inode(root.index, number, like.mode, 2, *kept, parent=parent, protection=like.protection)
