"""The files with cuts: a copy of the root group's state store, and next to it that of one other group at a time."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dwd.model.ids import LogIndex
from dwd.partitions.core.cuts import check_served, served_digest
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.sqlite_snapshot import open_checkpoint


@contextmanager
def open_cut(path: Path, root: State | None = None) -> Iterator[tuple[State, LogIndex]]:
    """Open the cut of the root group or, given that, of another group. The file may then be unlinked.

    Raises:
        CorruptStore: the file cannot be read.
        CutsDisagree: the cut does not have the partitions that the root group assigns to it.
    """
    with open_checkpoint(path) as (store, index):
        state = State(store)
        check_served((root or state).partitions, state.partitions.group.id, served_digest(state.partitions))
        yield state, index
