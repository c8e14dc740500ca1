"""The rules that partitions add to namespace operations (ADR 63).

Every inode below a partition's directory has the partition in its number, so nothing moves or is linked between
partitions. When a partition leaves the root group, an empty directory, its *stub*, stays in place of its directory.
"""

import errno
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import (
    FIRST_PARTITION,
    PARTITIONS_END,
    inode_in,
    partition_of,
    segment_generation,
    segment_partition,
)
from dwd.statemachine.schema import partition_table
from dwd.statemachine.schema.command_rules import RULES
from dwd.statemachine.schema.commands import (
    LeaveWhiteout,
    Link,
    Operation,
    PutConversion,
    ReclaimLease,
    Relocate,
    RemoveDirectory,
    Rename,
    StoreData,
    TakeLease,
    Unlink,
)
from dwd.statemachine.schema.file_commands import CloneRange, ReleaseUnnamed, ReplaceEntry
from dwd.statemachine.schema.partition_commands import PinStubs, RemovePartitionStub
from dwd.statemachine.schema.partition_table import GroupRecord, PartitionRecord, Residency
from dwd.statemachine.schema.retention_commands import PlaceHold, ReleaseHold, Retain
from dwd.statemachine.schema.state import State

MOVED: Final = errno.EREMOTE  # another group has the partition, or it is being moved; nothing was changed


def check_served(state: State, numbers: Iterable[int]) -> None:
    """Raise NamespaceRefusal(MOVED) unless this group serves all these inodes."""
    if not all(state.partitions.serves(partition_of(number)) for number in numbers):
        raise NamespaceRefusal(MOVED)


def check_operation(state: State, operation: Operation) -> None:  # noqa: C901, PLR0912 - one case per rule
    """Refuse an operation on a partition that this group does not serve, and a segment that mixes partitions."""
    table = state.partitions
    match operation:
        case StoreData() | Relocate():
            _check_segment(state, operation)
        case TakeLease() | ReclaimLease():
            check_served(state, operation.numbers)
        case ReleaseUnnamed():
            check_served(state, (operation.number,))
        case Retain() | PlaceHold() if state.version >= SPANNING_FEATURES:
            check_served(state, (target.number for target in operation.targets))
        case ReleaseHold() if state.version >= SPANNING_FEATURES:
            check_served(state, operation.numbers)
        case Retain() | PlaceHold():
            if not table.is_root or any(partition_of(target.number) in table.elsewhere for target in operation.targets):
                raise NamespaceRefusal(errno.EOPNOTSUPP)
        case Rename() | LeaveWhiteout():  # here and below, the entry may refer to a stub
            check_same(operation.parent, operation.new_parent)
            check_served(state, (operation.parent,))
        case Unlink() | RemoveDirectory() | ReplaceEntry():
            check_served(state, (operation.parent,))
        case Link():
            check_same(operation.number, operation.parent)
            check_served(state, (operation.parent,))
        case CloneRange() if partition_of(operation.number) != partition_of(operation.source):
            raise NamespaceRefusal(errno.EOPNOTSUPP)  # the data is then copied
        case PutConversion() if table.has_frozen:
            raise NamespaceRefusal(errno.EBUSY)  # it would miss the hidden files
        case RemovePartitionStub() | PinStubs():
            pass
        case _:
            check_served(state, RULES[type(operation)].touches(state, operation))


def _check_segment(state: State, operation: StoreData | Relocate) -> None:
    if isinstance(operation, StoreData):
        check_served(state, (file.number for file in operation.files))
        packed = [file.number for file in operation.files if file.ranges]
    else:
        packed = [move.number for move in operation.moves]
    if operation.segment is not None:
        partition = segment_partition(operation.segment.id)
        if any(partition_of(number) != partition for number in packed):
            raise NamespaceRefusal(errno.EXDEV)
        is_current = segment_generation(operation.segment.id) == state.partitions.generation(partition)
        if not (state.partitions.serves(partition) and is_current):
            raise NamespaceRefusal(MOVED)


def new_number(state: State, sequence: InodeNumber, parent: Inode, name: bytes, *, is_directory: bool) -> InodeNumber:
    """Return the number of a new inode, and record a partition if it starts one.

    When all partition ids are in use, a new directory is an ordinary one.
    """
    table = state.partitions
    if is_directory and parent.number in table.directories and (partition := _free_id(state)):
        put_group(state, replace(table.group, next_partition=partition + 1))
        put_partition(state, PartitionRecord(state.index, partition, inode_in(partition, sequence), name=name))
        return inode_in(partition, sequence)
    return inode_in(partition_of(parent.number), sequence)


def _free_id(state: State) -> int:
    """Return an unused id, or 0. Reusing one is safe, because inode numbers and segment ids have their own counters."""
    table, first = state.partitions, state.partitions.group.next_partition
    if len(table.by_id) == PARTITIONS_END - FIRST_PARTITION:
        return 0
    ids = (range(first, PARTITIONS_END), range(FIRST_PARTITION, first))
    return next(candidate for id_range in ids for candidate in id_range if candidate not in table.by_id)


def check_same(inode: InodeNumber, other: InodeNumber) -> None:
    """Raise NamespaceRefusal(EXDEV) unless two inodes are in the same partition, or both are in none."""
    if partition_of(inode) != partition_of(other):
        raise NamespaceRefusal(errno.EXDEV)


def check_move(state: State, moved: Inode, source: Inode, target: Inode, replaced: Inode | None) -> None:
    """Refuse a rename with EXDEV if it would not be possible once the partitions are in different groups.

    A partition's directory may move among partitioned directories, but cannot be replaced.
    """
    check_same(source.number, target.number)
    if replaced is not None:
        check_same(replaced.number, target.number)
    if partition_of(moved.number) != partition_of(source.number):
        record = state.partitions.rooted_at(moved.number)
        if record is None or target.number not in state.partitions.directories:
            raise NamespaceRefusal(errno.EXDEV)
        if record.residency is Residency.FROZEN:
            raise NamespaceRefusal(MOVED)


def renamed(state: State, moved: Inode, name: bytes) -> None:
    """Record the new name of a directory if it is a partition's."""
    if (record := state.partitions.rooted_at(moved.number)) is not None:
        put_partition(state, replace(record, name=name))


def forget(state: State, directory: Inode) -> None:
    """Update table e for a directory that is being removed."""
    table = state.partitions
    if directory.number in table.directories:
        table.directories.remove(directory.number)
        state.delete(partition_table.directory_key(directory.number))
    record = table.rooted_at(directory.number)
    if record is not None and (record.generation or record.target):
        put_partition(state, replace(record, removed=True))
    elif record is not None:
        del table.by_id[record.id]
        state.delete(partition_table.partition_key(record.id))


def may_lease(state: State, number: InodeNumber, *, to_write: bool) -> bool:
    """Return whether partitions allow a lease. Only the daemon can create a partition or rename its directory."""
    table = state.partitions
    if to_write and number in table.directories:
        return False
    record = table.by_id.get(partition_of(number))
    return table.is_root if record is None else record.residency is Residency.ACTIVE


def ancestors(state: State, number: InodeNumber) -> Iterator[InodeNumber]:
    """Yield a linked directory and those above it. In a partially resynced tree, the root may not be reached."""
    seen = set[InodeNumber]()
    while number != ROOT:
        if number in seen or (directory := state.find_inode(number)) is None:
            return
        seen.add(number)
        yield number
        number = directory.parent
    yield ROOT


def reaches_other_groups(state: State, directory: InodeNumber) -> bool:
    """Return whether a directory is, or contains, a partition that has left this group or is leaving it."""
    table = state.partitions
    remote = [
        table.by_id[partition_id]
        for partition_id in table.elsewhere | table.moving
        if not table.by_id[partition_id].removed
    ]
    parents = {state.inode(partition.root).parent for partition in remote} if table.is_root else set()
    return any(partition.root == directory for partition in remote) or any(
        directory in ancestors(state, partition) for partition in parents
    )


def remote_below(root: State, directory: InodeNumber) -> list[PartitionRecord]:
    """Return the partitions of other groups that are below a directory of the root group."""
    table = root.partitions
    inside = {number for number in table.directories if directory in ancestors(root, number)}
    records = (table.by_id[partition] for partition in sorted(table.elsewhere)) if inside else ()
    return [
        record for record in records if record.group and not record.removed and root.inode(record.root).parent in inside
    ]


def is_elsewhere(state: State, number: InodeNumber) -> bool:
    """Return whether a visible inode is a stub, or the directory of a frozen partition."""
    return partition_of(number) in state.partitions.elsewhere


def own_inodes(state: State) -> int:
    """Return the number of a group's inodes, without the directories that the root group also has."""
    if state.partitions.is_root:
        return state.volume.inodes
    known = state.partitions.by_id.values()
    return (
        state.volume.inodes - 1 - sum(record.residency <= Residency.FROZEN and not record.removed for record in known)
    )


def put_partition(state: State, record: PartitionRecord) -> None:
    """Store a partition's record."""
    record = replace(record, changed=state.index)
    state.partitions.put(record)
    state.put(partition_table.partition_key(record.id), partition_table.PARTITION.encode(record))


def put_group(state: State, record: GroupRecord) -> None:
    """Store the group's own record."""
    state.partitions.in_use, state.partitions.group = True, replace(record, changed=state.index)
    state.put(partition_table.GROUP_KEY, partition_table.GROUP.encode(state.partitions.group))
