"""The form that the rows of a partition take when they return to the root group, in a backup or a recovery.

The root group's log continues above every group's own count of entries, so a log index in a row loses its group
bits. Quota ids keep them, and stay unique because the ids of ended groups are never used again.
"""

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.partition_ids import first_index, group_of_index, partition_of
from dwd.partitions.core.directory import GroupPlacement
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_rows import row_partition
from dwd.statemachine.schema.partition_table import PartitionRecord
from dwd.statemachine.schema.state import State

_ARRAY_16: Final = 0xDC  # msgpack type bytes
_UINT_64: Final = 0xCF
_ENDED: Final = msgspec.json.encode(GroupPlacement((), founded=True))


def own_count(index: int) -> LogIndex:
    """Return a log index without its group bits."""
    return LogIndex(index - first_index(group_of_index(index)))


def partition_with(key: bytes, value: bytes) -> int:
    """Return the partition that a row belongs to, or 0. Unlike a move, this covers the rows of a quota's scan."""
    if key[:1] == b"i":
        return partition_of(records.QUOTA_SCAN.decode(value).directory)
    return row_partition(key, value)


def flat_value(key: bytes, value: bytes, parents: dict[InodeNumber, InodeNumber]) -> bytes:
    """Return the value of another group's row for the root group. `parents` has those of partitions' directories."""
    if key[:1] == b"I":
        inode = records.INODE.decode(value)
        parent = parents.get(inode.number, inode.parent)
        return records.INODE.encode(
            replace(inode, changed=own_count(inode.changed), content=own_count(inode.content), parent=parent)
        )
    at = 3 if value[0] == _ARRAY_16 else 1  # every record is an array that begins with a log index
    if value[at] != _UINT_64:
        return value
    return value[:at] + msgspec.msgpack.encode(own_count(int.from_bytes(value[at + 1 : at + 9]))) + value[at + 9 :]


def flat_record(record: PartitionRecord, generation: int) -> PartitionRecord:
    """Return the root group's record of a partition that it serves again. The generation keeps segment ids unique."""
    changed = own_count(record.changed)
    return PartitionRecord(
        changed, record.id, record.root, generation=generation, removed=record.removed, name=record.name
    )


def placements_of(root: State) -> dict[int, GroupPlacement]:
    """Return the documents of all groups that a state of the root group knows."""
    start, end = keys.documents(keys.GROUP_PLACEMENTS)
    return {
        int(key[len(start) :]): msgspec.json.decode(records.DOCUMENT.decode(raw).value, type=GroupPlacement)
        for key, raw in root.store.range(start, end)
    }


def ended_groups(groups: set[int], changed: LogIndex) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows that record groups as ended."""
    for group in sorted(groups):
        document = records.DocumentRecord(changed, _ENDED)
        yield keys.document(keys.GROUP_PLACEMENTS, str(group)), records.DOCUMENT.encode(document)
