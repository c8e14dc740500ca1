"""Reading a partition out of one replica's state while the partition keeps changing.

The replica first starts to record changed keys, and the rows are then read in pages. A row that changes before, during
or after the reading of its page is sent again, so the copy is exact once the partition is frozen and no key remains.
"""

import errno
from collections.abc import Iterable
from itertools import islice
from typing import Final

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal, Overloaded, Unreachable
from dwd.model.units import KIB
from dwd.statemachine.namespace import partition_seals, shared_quotas
from dwd.statemachine.namespace.partition_moves import obstacle
from dwd.statemachine.schema import keys, records, retention_rows
from dwd.statemachine.schema.partition_commands import Inheritance
from dwd.statemachine.schema.partition_rows import ChangedRows, ranges_of, scattered_rows
from dwd.statemachine.schema.partition_table import PartitionRecord, Residency
from dwd.statemachine.schema.state import State
from dwd.wire.group_messages import Handover, PartitionFound, Rows

PAGE_ROWS: Final = 1024
_PAGE_BYTES: Final = 256 * KIB
_CHANGED_MAX: Final = 1 << 20  # about 100 MiB; the move then fails


def find(state: State, partition: int) -> PartitionFound:
    """Return a partition's record in this group."""
    record = state.partitions.by_id.get(partition)
    reason, arrival = (
        obstacle(state, record) if record is not None and record.is_visible else "",
        state.arrival(partition),
    )
    return PartitionFound(record, reason, None if arrival is None else arrival.counts)


def begin(state: State, partition: int, attempt: int) -> PartitionFound:
    """Start recording changed keys. Raises NamespaceRefusal(ESTALE) if the move has ended."""
    found, known = find(state, partition), state.exported.get(partition)
    if found.record is None or not found.record.is_visible or attempt <= found.record.ended:
        raise NamespaceRefusal(errno.ESTALE)
    if known is not None and known.attempt >= attempt:
        raise NamespaceRefusal(errno.ESTALE)
    state.exported[partition] = ChangedRows(attempt, _CHANGED_MAX)
    return found


def _changes(state: State, partition: int, attempt: int) -> ChangedRows:
    changes = state.exported.get(partition)
    if changes is None or changes.attempt != attempt:
        raise Unreachable("the replica that was being copied has restarted or has received a snapshot")
    if changes.has_overflowed:
        raise Overloaded(f"more than {_CHANGED_MAX} rows changed during the copy; try again under less load")
    return changes


def _page(state: State, rows: Iterable[tuple[bytes, bytes | None]], rows_max: int) -> list[tuple[bytes, bytes | None]]:
    return [
        (key, partition_seals.exported(state, raw) if raw and partition_seals.is_seal(key) else raw)
        for key, raw in page_of(rows, rows_max)
    ]


def page_of(rows: Iterable[tuple[bytes, bytes | None]], rows_max: int) -> list[tuple[bytes, bytes | None]]:
    """Take as many rows as fit in a reply."""
    page, size = [], 0
    for key, value in islice(rows, rows_max):
        page.append((key, value))
        size += len(key) + len(value or b"")
        if size >= _PAGE_BYTES:
            break
    return page


def rows_from(state: State, partition: int, attempt: int, start: bytes, rows_max: int = PAGE_ROWS) -> Rows:
    """Return the next page of rows. Raises Unreachable or Overloaded if changes have been missed."""
    _changes(state, partition, attempt)
    ranges = ((max(first, start), end) for first, end in ranges_of(partition) if end > start)
    return Rows(
        tuple(
            _page(state, (row for key_range in ranges for row in state.all_rows.range(*key_range, rows_max)), rows_max)
        )
    )


def take_changes(state: State, partition: int, attempt: int, rows_max: int = PAGE_ROWS) -> Rows:
    """Return a page of the changed rows, and forget their keys. Raises as rows_from() does."""
    changes = _changes(state, partition, attempt)
    page = _page(state, ((key, state.all_rows.get(key)) for key in changes.keys), rows_max)
    for key, _ in page:
        del changes.keys[key]
    return Rows(tuple(page), len(changes.keys))


def finish(state: State, partition: int, attempt: int) -> Handover:
    """Return the rest of a frozen partition. Raises NamespaceRefusal(ESTALE) unless the copy is otherwise complete."""
    late = take_changes(state, partition, attempt)  # a deletion of a hidden row is recorded, although it has no effect
    record = None if late.remaining else state.partitions.by_id[partition]
    if record is None or (record.residency, record.attempt) != (Residency.FROZEN, attempt):
        raise NamespaceRefusal(errno.ESTALE)
    sessions = tuple((session, record.label) for session, record in state.sessions() if not record.daemon)
    rows = (*late.rows, *scattered_rows(state.all_rows, partition))
    return Handover(rows, state.volume.next_number, sessions, state.volume.has_read_levels, _inheritance(state, record))


def _inheritance(state: State, record: PartitionRecord) -> Inheritance | None:
    if state.version < SPANNING_FEATURES:
        return None
    root = records.INODE.decode(state.all_rows.get(keys.inode(record.root)) or b"")
    tenure, quota = (*state.tenure(record.id), record.changed), state.quotas.by_id.get(root.project)
    return Inheritance(
        tenure,
        tuple(state.snapshots.during(tenure).by_id.values()),
        quota if quota is not None and shared_quotas.is_shared(quota) else None,
        tuple(retention_rows.holds(state)) if root.retention else (),
    )
