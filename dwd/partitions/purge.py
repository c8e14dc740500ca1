"""The removal of the rows that a partition leaves behind when it moves, or when its import is canceled."""

from typing import Final

import attrs
import trio

from dwd.metadata.metadata import Metadata
from dwd.statemachine.schema.partition_commands import PurgePartition
from dwd.statemachine.schema.partition_table import Residency

_REST: Final = 2.0  # pause after each command, as a multiple of its duration


@attrs.define(eq=False)
class Purger:
    """A leader task of every group."""

    _metadata: Metadata
    _wake: trio.Event = attrs.field(factory=trio.Event, init=False)

    def wake(self) -> None:
        """Signal that a partition may have left."""
        self._wake.set()

    async def run(self) -> None:
        """Purge until cancelled."""
        while True:
            self._wake, table = trio.Event(), self._metadata.state.partitions
            leaving = [one for one in sorted(table.hidden) if table.by_id[one].residency is Residency.PURGING]
            if not leaving:
                await self._wake.wait()
            for partition in leaving:
                began = trio.current_time()
                await self._metadata.perform(PurgePartition(partition))
                await self._metadata.catch_up()
                await trio.sleep(_REST * (trio.current_time() - began))
