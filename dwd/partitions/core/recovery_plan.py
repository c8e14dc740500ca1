"""The choice of a group for every partition, when `dwd recover` has restored the state of each group separately.

The states may be of different ages, so a partition that has moved may be in several of them or in none. Partitions move
only to groups with higher ids, so the copy in the highest group is the newest.
"""

from collections.abc import Iterator, Mapping

import attrs
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.partition_ids import ROOT_GROUP, root_name, sequence_of
from dwd.statemachine.namespace.locate import directory_paths
from dwd.statemachine.schema.partition_table import PartitionRecord, PartitionTable, Residency
from dwd.statemachine.schema.state import State


@attrs.frozen
class Assignment:
    """What becomes of one partition."""

    record: PartitionRecord  # the root group's, or else that of the group that has it
    group: int | None  # the group that keeps its rows; None: it has none
    generation: int  # the highest that any state knows, which keeps segment ids unique
    is_outdated: bool = False  # it has moved since the state of `group`
    is_missing: bool = False  # no state has it, and it has not been removed
    is_unnamed: bool = False  # it was created after the state of the root group


def has_rows(record: PartitionRecord) -> bool:
    """Return whether a group has a complete copy of a partition."""
    return record.residency <= Residency.FROZEN


def plan(root: PartitionTable, others: Mapping[int, PartitionTable]) -> dict[int, Assignment]:
    """Choose a copy of every partition that any group knows."""
    known = root.by_id
    copies = {record.id: [(ROOT_GROUP, record)] for record in known.values()}
    for group, table in sorted(others.items()):
        for record in table.by_id.values():
            if record.root == known.get(record.id, record).root:  # otherwise its id has been reused
                copies.setdefault(record.id, []).append((group, record))
    return {partition: _choose(known.get(partition), found) for partition, found in sorted(copies.items())}


def _choose(known: PartitionRecord | None, found: list[tuple[int, PartitionRecord]]) -> Assignment:
    record, generation = known or found[-1][1], max(copy.generation for _, copy in found)
    usable = [group for group, copy in found if has_rows(copy) and (copy.removed or not record.removed)]
    if not usable:
        is_gone = any(copy.removed for _, copy in found) or not (known or any(copy.arrival for _, copy in found))
        record = record if known else replace(record, removed=is_gone)
        return Assignment(record, None, generation, is_missing=not is_gone, is_unnamed=known is None)
    chosen = usable[-1]
    has_left = any(group > chosen and copy.arrival for group, copy in found) or record.group > chosen
    return Assignment(record, chosen, generation, is_outdated=has_left and not record.removed, is_unnamed=known is None)


def location(root: State, assignment: Assignment) -> tuple[InodeNumber, bytes]:
    """Return the parent and name of a partition that has not been removed. An unnamed one is given a name."""
    record = assignment.record
    if not assignment.is_unnamed:
        return root.inode(record.root).parent, record.name
    parent, name = min(root.partitions.directories, default=ROOT), b"recovered-" + root_name(record.id)
    while root.find_entry(parent, name) is not None:
        name += b"~"
    return parent, name


def paths(root: State, planned: Mapping[int, Assignment]) -> dict[int, bytes]:
    """Return the path of each partition that has not been removed."""
    named = {partition: location(root, chosen) for partition, chosen in planned.items() if not chosen.record.removed}
    directories = directory_paths(root, {parent for parent, _ in named.values()}, lambda _: None)
    return {partition: directories[parent].rstrip(b"/") + b"/" + name for partition, (parent, name) in named.items()}


def incomplete_snapshots(root: State, planned: Mapping[int, Assignment], state: State | None) -> Iterator[str]:
    """Yield the names of the snapshots that a group's partitions lack or, without a state, that have a lost one."""
    group = None if state is None else state.partitions.group.id
    for record in (chosen.record for chosen in planned.values() if chosen.group == group and not chosen.is_unnamed):
        kept = {} if state is None else state.snapshots_of(record.root).by_volume_id
        for snapshot in root.snapshots.by_id.values():
            was_removed = record.removed and record.changed < snapshot.changed
            if snapshot.volume_id not in kept and sequence_of(record.root) < snapshot.next_number and not was_removed:
                yield snapshot.name


def disagreements(root: PartitionTable, table: PartitionTable) -> list[int]:
    """Return the partitions that could be served twice or by no group if a group continued with this table."""
    found, group = [], table.group.id
    for partition in sorted(root.by_id.keys() | table.by_id.keys()):
        mapped, own = root.by_id.get(partition), table.by_id.get(partition)
        serves = own is not None and own.is_visible
        if mapped is None:
            agrees = not serves
        elif mapped.target == group:  # the source group may have let go, unless it is the root group and has not
            agrees = serves or (mapped.group == ROOT_GROUP and has_rows(mapped))
        elif mapped.group == group and mapped.target:  # the target group may have activated it after a lost freeze
            agrees = own is not None and not serves and own.attempt == mapped.plan
        else:
            agrees = serves == (mapped.group == group) and not (own is not None and own.residency is Residency.FROZEN)
        found += [] if agrees else [partition]
    return found
