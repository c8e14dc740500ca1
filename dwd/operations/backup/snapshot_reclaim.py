"""The removal of the saved rows that no snapshot contains any longer."""

from collections.abc import Iterator
from typing import Final

import attrs

from dwd.model.cluster_version import BOUNDED_COMMANDS
from dwd.model.errors import DwError
from dwd.statemachine.namespace.snapshots import deleted_ranges, index_status, is_unused, pending_deletion
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.protection_commands import DropSavedRows, ReviewSavedRows
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer

_POLL_S: Final = 1.0
_DROPPED_ROWS: Final = 256  # examined per command


@attrs.frozen
class SnapshotReclaimer:
    """A leader task of every group."""

    metadata: Metadata

    async def run(self) -> None:
        """Run until cancelled."""
        await run_periodic("snapshot-reclaim", _POLL_S, self._reclaim, retry_on=DwError)

    async def _reclaim(self) -> None:
        slicer = TimeSlicer()
        for step in reclaim_steps(self.metadata.state):
            if step is not None:
                await self.metadata.perform(step)
                await self.metadata.catch_up()
            await slicer.pause()


def reclaim_steps(state: State) -> Iterator[DropSavedRows | None]:
    """Yield the commands that complete the deletions so far, and None after a page without work."""
    if not (deletion := pending_deletion(state)):
        return
    if state.version < BOUNDED_COMMANDS:
        for rows in _pages(state, *keys.table(b"o")):
            unused = tuple(key for key, raw in rows.items() if is_unused(state, key, raw))
            yield DropSavedRows(unused) if unused else None
        yield DropSavedRows((), deletion)
        return
    if not index_status(state).is_complete:
        began = state.volume.changed
        yield from (ReviewSavedRows(tuple(rows)) for rows in _pages(state, *keys.table(b"o")))
        yield ReviewSavedRows((), scanned=began)
    for bounds in deleted_ranges(state):
        yield from (ReviewSavedRows(tuple(rows)) for rows in _pages(state, *bounds))
    yield DropSavedRows((), deletion)


def _pages(state: State, start: bytes, end: bytes) -> Iterator[dict[bytes, bytes]]:
    while rows := dict(state.store.range(start, end, _DROPPED_ROWS)):
        start = max(rows) + b"\0"
        yield rows
