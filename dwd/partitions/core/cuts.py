"""The check that cuts of all groups have each partition exactly once.

A *cut* is one group's state at one time. A move or an rmdir between two cuts can leave a partition in both or in
neither, so each cut is compared with the map in that of the root group.
"""

from collections.abc import Iterable

import msgspec
import xxhash

from dwd.model.errors import Overloaded
from dwd.partitions.core.directory import GroupPlacement
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_table import PartitionRecord, PartitionTable
from dwd.statemachine.schema.state import State


class CutsDisagree(Overloaded):
    """The cuts do not have each partition exactly once."""

    @classmethod
    def on(cls, group: int) -> "CutsDisagree":
        """Return the error for a group."""
        return cls(f"a partition of group {group} is being moved or removed; see `dwd partition ls`, and try again")


def placements_of(root: State) -> dict[int, GroupPlacement]:
    """Return the documents of all groups that a state of the root group knows."""
    start, end = keys.documents(keys.GROUP_PLACEMENTS)
    return {
        int(key[len(start) :]): msgspec.json.decode(records.DOCUMENT.decode(raw).value, type=GroupPlacement)
        for key, raw in root.store.range(start, end)
    }


def groups_with_data(root: State) -> list[int]:
    """Return, in order, the other groups that have not ended and to which the map assigns a partition."""
    mapped = {record.group for record in root.partitions.by_id.values()}
    return sorted(group for group, placement in placements_of(root).items() if placement.replicas and group in mapped)


def served_digest(table: PartitionTable) -> str:
    """Return a digest of the partitions that a group serves, or "" while one of them is frozen."""
    if table.has_frozen:
        return ""
    return _digest(record for record in table.by_id.values() if record.is_visible)


def check_served(root: PartitionTable, group: int, served: str) -> None:
    """Raise CutsDisagree unless a group's served_digest() matches the map."""
    if served != _digest(record for record in root.by_id.values() if record.group == group):
        raise CutsDisagree.on(group)


def _digest(partitions: Iterable[PartitionRecord]) -> str:
    roots = sorted(record.root for record in partitions if not record.removed)
    return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode(roots))
