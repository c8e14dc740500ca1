"""Tombstones: ranges of a file's extent rows that one command has declared dead, and later ones remove (ADR 79).

`State` hides the dead rows from every reader, and `ExtentEdit` splits a tombstone around each new row. Until it is
removed, a dead row still counts in its segment and in the volume's totals. Table 7 has the difference between the
length of all rows of a file and its allocated bytes, which are an upper bound while a sparse file has tombstones.
"""

import errno
from collections.abc import Iterable, Iterator
from typing import Final

from dwd.model.cluster_version import BOUNDED_COMMANDS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.statemachine.namespace import leases
from dwd.statemachine.namespace.files import ExtentEdit
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import ReapTombstones
from dwd.statemachine.schema.merge_rows import is_unsettled
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.tombstone_rows import TombstoneDecoder

_REAPED_ROWS: Final = 128  # per command; changing this requires a new cluster version


def live_rows(
    extents: Iterable[tuple[bytes, bytes]], tombstones: Iterable[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield one file's live rows of table E, given its rows of tables E and 5, for a reader without a `State`."""
    remaining = TombstoneDecoder().current(tombstones)
    tombstone = next(remaining, None)
    for key, raw in extents:
        while tombstone is not None and tombstone.end <= keys.extent_offset(key):
            tombstone = next(remaining, None)
        if tombstone is None or keys.extent_offset(key) < tombstone.start:
            yield key, raw


def files_from(state: State, first: InodeNumber, limit: int) -> list[InodeNumber]:
    """Return the files of the next `limit` tombstones, beginning with file `first`."""
    rows = state.store.range(keys.tombstone(first, 0), keys.table(b"5")[1], limit)
    return sorted({InodeNumber(keys.number_of(key)) for key, _ in rows})


def may_reap(state: State, number: InodeNumber) -> bool:
    """Return whether a file has tombstones that no rollback can lift."""
    has_rows = any(state.store.range(*keys.rows_of(b"5", number), 1))
    return has_rows and not (state.volume.region and is_unsettled(state, number))


def reap(state: State, op: ReapTombstones) -> Done:
    """Apply ReapTombstones."""
    if state.version < BOUNDED_COMMANDS:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    edit, budget = ExtentEdit(state), _REAPED_ROWS
    for number in op.numbers:
        if budget and may_reap(state, number) and (budget := edit.reap_tombstones(number, budget)):
            _correct_allocation(state, number)
    edit.finish()
    return Done()


def _correct_allocation(state: State, number: InodeNumber) -> None:
    if error := state.dead_bytes(number):
        if state.is_orphan(number):
            return  # the trash would take a smaller allocation for a partial purge
        inode = state.inode(number)
        state.change(inode, allocated=inode.allocated + error)
        leases.recall(state, {lease.id for lease in leases.table(state).covering(number)})
    state.put_dead_bytes(number, None)
