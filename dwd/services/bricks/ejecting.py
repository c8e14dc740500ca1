"""Give up bricks that go on failing: what their errors and latency say becomes their standing.

Rules: a suspected brick is already read last and takes nothing new; ejecting it has its shards moved to others.
That is not done to more bricks than segments can lose: what looks like so many bad disks is one bad cable.
"""

import logging

from msgspec.structs import replace

from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import Standing
from dwd.namespace.commands import PutBrick
from dwd.namespace.records import BrickRecord
from dwd.placement.health import Verdict
from dwd.services.bricks.bricks import Bricks
from dwd.services.bricks.conditions import Condition
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.record_changing import change_record, put

_log = logging.getLogger("dwd")


class Ejector:
    """One task; it acts when the set of bricks changes."""

    def __init__(self, metadata: Metadata, bricks: Bricks, protection: Protection) -> None:
        self._metadata = metadata
        self._bricks = bricks
        self._protection = protection

    async def run(self) -> None:
        """Never returns."""
        while True:
            changed = self._bricks.changed
            for record in list(self._bricks.records().values()):
                if record.id in self._bricks.online():  # it may have been removed while another was ejected
                    await self._judge(record)
            await changed.wait()

    async def _judge(self, record: BrickRecord) -> None:
        health = self._bricks.verdict(record.id)
        if record.standing is not Standing.ACTIVE or health is None or health.verdict is not Verdict.EJECTED:
            return
        if self._unusable() > self._protection.m:
            return
        _log.warning("brick %d is ejected: %s", record.id, health.evidence)
        await change_record(self._metadata, lambda: self._ejection(record.id, health.evidence))
        found = self._metadata.state.find_brick(record.id)
        if found is not None and found.id in self._bricks.records():
            self._bricks.update(found)

    def _ejection(self, number: BrickId, evidence: str) -> PutBrick | None:
        """Of a brick that is still in service: what an operator has made of it meanwhile stands."""
        known = self._metadata.state.find_brick(number)
        if known is None or known.standing is not Standing.ACTIVE:
            return None
        return put(replace(known, standing=Standing.EJECTED, note=evidence))

    def _unusable(self) -> int:
        """Bricks that are not here, or given up, and the suspected ones."""
        return sum(
            record.standing is Standing.EJECTED or self._bricks.condition(number).condition is not Condition.ONLINE
            for number, record in self._bricks.records().items()
        )
