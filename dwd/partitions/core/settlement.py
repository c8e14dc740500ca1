"""The offline changes after which restored or recovered groups run on one node and serve each partition once.

Every function changes the state of one group. No row moves between groups, and log indexes stay as they are. A copy
that was not chosen is hidden, and its group purges it after the start, as it does after a move.
"""

import stat
from collections.abc import Callable, Collection, Mapping

import msgspec
from msgspec.structs import astuple, replace

from dwd.model.ids import ROOT, InodeNumber, NodeId
from dwd.model.inode import STUB, Inode
from dwd.model.partition_ids import ROOT_GROUP, root_name
from dwd.partitions.core.cuts import placements_of
from dwd.partitions.core.directory import GroupPlacement
from dwd.partitions.core.recovery_plan import Assignment, has_rows, location
from dwd.statemachine.namespace import barriers, partition_groups, partition_moves, partitions, tree
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema import partition_commands as steps
from dwd.statemachine.schema.partition_rows import ranges_of
from dwd.statemachine.schema.partition_table import PartitionRecord, Residency, Totals
from dwd.statemachine.schema.state import State


def end_moves(state: State) -> None:
    """Cancel this group's part of every unfinished move, and of a write barrier."""
    if state.partitions.barrier.stage:
        barriers.perform(state, steps.EndBarrier(state.partitions.barrier.id))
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
    ranges = (keys.table(b"K"), keys.table(b"N"), keys.documents(keys.BUCKETS))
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


def _release(state: State, record: PartitionRecord) -> None:
    totals = list(astuple(Totals()))
    for first, end in ranges_of(record.id):
        for key, value in state.all_rows.range(first, end) if first[:1] in b"EIu" else ():
            partition_moves.count_row(totals, key, value, 1)
    if not (state.partitions.is_root or record.removed):
        state.delete_entry(ROOT, root_name(record.id))
        tree.change_directory(state, state.inode(ROOT), -1, links=-1)
    partitions.put_partition(state, replace(record, residency=Residency.FROZEN))
    state.hide_partitions()
    partition_moves.perform(state, steps.ReleasePartition(record.id, record.attempt, Totals(*totals)))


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
    partitions.put_partition(root, replace(record, residency=Residency.ACTIVE))
    if not record.removed:
        stub = root.inode(record.root)
        root.put_inode(_empty_directory(root, record.root, stub.parent, stub))


def _empty_directory(root: State, number: InodeNumber, parent: InodeNumber, like: Inode) -> Inode:
    kept = (like.uid, like.gid, like.atime, like.mtime, like.ctime)
    return Inode(root.index, number, like.mode, 2, *kept, parent=parent, protection=like.protection)
