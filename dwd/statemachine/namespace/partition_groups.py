"""Commands that enable partitions, configure a group, and remove a directory that spans two groups (ADR 63)."""

import errno
from typing import assert_never

from msgspec.structs import replace

from dwd.model.cluster_version import LEAVING_REGIONS, PARTITIONS, SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, inode_bucket
from dwd.model.limits import PARTITIONED_DIRECTORIES_MAX
from dwd.model.partition_ids import group_of_index, partition_of, root_name
from dwd.statemachine.cluster.bricks import has_bucket
from dwd.statemachine.namespace import leases, partitions, policies, retention, trash, tree
from dwd.statemachine.schema import keys, partition_table, records, trash_settings
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import (
    EnablePartitions,
    RemovePartitionRoot,
    RemovePartitionStub,
    SyncGroup,
)
from dwd.statemachine.schema.partition_rows import stub_keys
from dwd.statemachine.schema.records import AnyRecord
from dwd.statemachine.schema.state import State


def perform(state: State, op: EnablePartitions | SyncGroup | RemovePartitionRoot | RemovePartitionStub) -> Done:
    """Apply one of these commands."""
    match op:
        case EnablePartitions():
            return _enable(state, op)
        case SyncGroup():
            return _sync(state, op)
        case RemovePartitionRoot():
            if state.partitions.is_root or state.partitions.rooted_at(op.number) is None:
                raise NamespaceRefusal(errno.ENOENT)
            return tree.remove_directory(state, RemoveDirectory(ROOT, root_name(partition_of(op.number))))
        case RemovePartitionStub():
            return _remove_stub(state, op)
        case _:
            assert_never(op)


def _enable(state: State, op: EnablePartitions) -> Done:
    directory, table = state.directory(op.directory), state.partitions
    has_region_counter = inode_bucket(InodeNumber(state.volume.next_number)) and state.version < LEAVING_REGIONS
    is_regional = state.volume.group or has_region_counter
    if state.version < PARTITIONS or is_regional or (has_bucket(state) and state.version < SPANNING_FEATURES):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if partition_of(directory.number) or not table.is_root:
        raise NamespaceRefusal(errno.EXDEV)
    if directory.number not in table.directories and len(table.directories) >= PARTITIONED_DIRECTORIES_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    partitions.put_group(state, table.group)
    table.directories.add(directory.number)
    state.put(partition_table.directory_key(directory.number), records.ANY.encode(AnyRecord(state.index)))
    leases.recall(state, {lease.id for lease in leases.table(state).covering(directory.number) if lease.writes})
    return Done()


def _sync(state: State, op: SyncGroup) -> Done:
    documents = (keys.document(keys.BUCKETS, ""), trash_settings.KEY)
    shared = (b"K", b"N", *(documents if op.version >= SPANNING_FEATURES else []))
    if not op.group or op.group != group_of_index(state.index) or not all(key.startswith(shared) for key, _ in op.rows):
        raise NamespaceRefusal(errno.EINVAL)
    known = state.partitions.group
    if op.index < known.synced:
        return Done()
    for key, value in op.rows:
        if state.store.get(key) != value:
            state.put(key, value)
    if op.version > state.version:
        state.put_version(op.version)
    state.volume.read_level = op.read_level
    partitions.put_group(state, replace(known, id=op.group, replicas=op.replicas, synced=op.index))
    return Done()


def _remove_stub(state: State, op: RemovePartitionStub) -> Done:
    record = state.partitions.rooted_at(op.number)
    if record is None:
        return Done()
    stub = state.inode(op.number)
    if not stub.is_stub:
        raise NamespaceRefusal(errno.EINVAL)
    retention.check_movable(stub)
    trash.record_removal(state, state.inode(stub.parent), record.name, stub)
    state.delete_entry(stub.parent, record.name)
    policies.forget(state, stub)
    for key in stub_keys(state.partitions, record.id):
        state.delete(key)
    state.volume.inodes -= 1
    partitions.put_partition(state, replace(record, removed=True))
    state.hide_partitions()
    return Done((replace(stub, links=0), tree.change_directory(state, state.inode(stub.parent), -1, links=-1)))
