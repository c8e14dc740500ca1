"""Have what witnesses keep of a lost home's changes, before taking its place."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Final

import attrs

from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.namespace import region_rows
from dwd.namespace.commands import Replicate, Shipped
from dwd.namespace.fitting import fitting
from dwd.namespace.passing import holds_up, names_bytes, passed
from dwd.namespace.sessions import WITH_MISSING_BYTES, all_nodes_are
from dwd.ports import RegionCalls
from dwd.services.metadata.metadata import Metadata
from dwd.wire.region_messages import AskFeed, Feed

_ANSWER_S_MAX: Final = 3.0


@attrs.frozen
class Heir:
    """Of one home."""

    metadata: Metadata
    calls: RegionCalls
    home: RegionId

    async def inherit(self, regions: Iterable[RegionId], *, passing: bool) -> bool:
        """From those of these that are witnesses, and answer. Says whether `passing` would bring more.

        `passing`: also passable writes, whose bytes are then missing here, and what follows them.
        """
        has_rest = False
        for witness in self._witnesses(regions):
            with suppress(DwError):
                has_rest |= await self._inherit_from(witness, passing=passing)
        return has_rest

    async def would_reach(self, regions: Iterable[RegionId]) -> LogIndex:
        """How far we would have that home then, with passable writes. Nothing is logged."""
        record = region_rows.find_region(self.metadata.state, self.home)
        reached = LogIndex(0) if record is None else record.applied
        for witness in self._witnesses(regions):
            with suppress(DwError):
                while (every := (await self._next(witness, reached))[1]) and every[-1].index > reached:
                    reached = every[-1].index
        return reached

    def _witnesses(self, regions: Iterable[RegionId]) -> list[RegionId]:
        records = (region_rows.find_region(self.metadata.state, region) for region in regions)
        return [one.id for one in records if one is not None and one.witness and one.is_present]

    async def _next(self, witness: RegionId, after: LogIndex) -> tuple[tuple[Shipped, ...], tuple[Shipped, ...]]:
        """What it has behind that index: up to the first write with bytes, and with the passable ones."""
        reply, _ = await self.calls.ask(witness, AskFeed(after, 0.0, origin=self.home), _ANSWER_S_MAX)
        if not isinstance(reply, Feed):
            raise BadRequest(f"region {witness} answers {type(reply).__name__}")
        plain = tuple(takewhile(lambda one: not names_bytes(one.operation), reply.entries))
        may_pass = all_nodes_are(self.metadata.state, WITH_MISSING_BYTES)
        return plain, tuple(takewhile(lambda one: not holds_up(one), reply.entries)) if may_pass else plain

    async def _inherit_from(self, witness: RegionId, *, passing: bool) -> bool:
        state = self.metadata.state
        while (record := region_rows.find_region(state, self.home)) is not None and not record.torn:
            plain, every = await self._next(witness, record.applied)
            entries = fitting(tuple(map(passed, every)) if passing else plain)
            if not entries:
                return bool(every)
            done = await self.metadata.perform(Replicate(self.home, record.applied, entries, entries[-1].index))
            if done.value < entries[0].index:
                break  # it waits for changes of a third region
        return False
