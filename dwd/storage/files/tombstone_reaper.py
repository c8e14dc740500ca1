"""Removal, on the leader, of the extents that truncations and overwrites have left under tombstones."""

from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.statemachine.namespace import tombstones
from dwd.statemachine.schema.commands import ReapTombstones
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic

_POLL_S: Final = 1.0
_TOMBSTONES: Final = 64  # examined per command
_PAUSE_FACTOR: Final = 2.0  # pause after a step, as a multiple of its time
_PAUSE_S_MAX: Final = 0.25


@attrs.frozen
class TombstoneReaper:
    """A leader task of every group. Its work is in the state, so the next leader continues it."""

    metadata: Metadata

    async def run(self) -> None:
        """Run until cancelled."""
        await run_periodic("tombstone-reap", _POLL_S, self._reap, retry_on=DwError)

    async def _reap(self) -> None:
        state, first = self.metadata.state, InodeNumber(0)
        while state.has_tombstones and (files := tombstones.files_from(state, first, _TOMBSTONES)):
            began = trio.current_time()
            if due := tuple(number for number in files if tombstones.may_reap(state, number)):
                await self.metadata.perform(ReapTombstones(due))
                await self.metadata.catch_up()
            else:
                first = InodeNumber(files[-1] + 1)
            await trio.sleep(min(_PAUSE_S_MAX, _PAUSE_FACTOR * (trio.current_time() - began)))
