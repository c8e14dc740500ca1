"""The removal of the saved rows that no snapshot contains any longer."""

from typing import Final

import attrs

from dwd.model.errors import DwError
from dwd.statemachine.namespace.snapshots import is_unused, pending_deletion
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.protection_commands import DropSavedRows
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
        if not (deletion := pending_deletion(self.metadata.state)):
            return
        state, slicer, (start, end) = self.metadata.state, TimeSlicer(), keys.table(b"o")
        while rows := list(state.store.range(start, end, _DROPPED_ROWS)):
            start = rows[-1][0] + b"\0"
            if unused := tuple(key for key, raw in rows if is_unused(state, key, raw)):
                await self.metadata.perform(DropSavedRows(unused))
                await self.metadata.catch_up()
            await slicer.pause()
        await self.metadata.perform(DropSavedRows((), deletion))
