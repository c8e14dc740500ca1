"""Catch-up from witnesses: fetching a lost primary's changes before replacing it."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Final

import attrs

from dwd.metadata.metadata import Metadata
from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.cluster.version import WITH_MISSING_BYTES, all_nodes_are
from dwd.statemachine.geo.batching import fitting
from dwd.statemachine.geo.witness_quorum import holds_up, names_bytes, passed
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Replicate, Shipped
from dwd.wire.region_messages import AskFeed, Feed

_ANSWER_S_MAX: Final = 3.0


@attrs.frozen
class WitnessCatchup:
    """The catch-up procedure for one lost primary region."""

    metadata: Metadata
    calls: RegionCalls
    home: RegionId

    async def inherit(self, regions: Iterable[RegionId], *, passing: bool) -> bool:
        """Apply the changes held by the reachable witnesses among `regions`.

        With `passing`, also apply passable writes, whose data is then marked missing here, and the changes after them.
        Returns whether `passing` would yield more changes.
        """
        has_rest = False
        for witness in self._witnesses(regions):
            with suppress(DwError):
                has_rest |= await self._inherit_from(witness, passing=passing)
        return has_rest

    async def would_reach(self, regions: Iterable[RegionId]) -> LogIndex:
        """Return the outbox index that catch-up with passable writes would reach. Nothing is logged."""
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
        """Return a witness's entries after `after`, both up to the first data write and with passable writes."""
        reply, _ = await self.calls.ask(witness, AskFeed(after, 0.0, origin=self.home), _ANSWER_S_MAX)
        if not isinstance(reply, Feed):
            raise BadRequest(f"unexpected reply {type(reply).__name__} from region {witness}")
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
                break  # blocked on changes from a third region
        return False
