"""Have what witnesses keep of a lost home's changes, before taking its place."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import takewhile
from typing import Final

import attrs

from dwd.model.errors import BadRequest, DwError
from dwd.model.region import RegionId
from dwd.namespace import region_rows
from dwd.namespace.commands import Replicate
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
        for region in regions:
            record = region_rows.find_region(self.metadata.state, region)
            if record is not None and record.witness and record.is_present:
                with suppress(DwError):
                    has_rest |= await self._inherit_from(region, passing=passing)
        return has_rest

    async def _inherit_from(self, witness: RegionId, *, passing: bool) -> bool:
        state = self.metadata.state
        while (record := region_rows.find_region(state, self.home)) is not None and not record.torn:
            reply, _ = await self.calls.ask(witness, AskFeed(record.applied, 0.0, origin=self.home), _ANSWER_S_MAX)
            if not isinstance(reply, Feed):
                raise BadRequest(f"region {witness} answers {type(reply).__name__}")
            plain = tuple(takewhile(lambda one: not names_bytes(one.operation), reply.entries))
            may_pass = all_nodes_are(state, WITH_MISSING_BYTES)
            every = tuple(takewhile(lambda one: not holds_up(one), reply.entries)) if may_pass else plain
            entries = tuple(map(passed, every)) if passing else plain
            if not entries:
                return bool(every)
            done = await self.metadata.perform(Replicate(self.home, record.applied, entries, entries[-1].index))
            if done.value < entries[0].index:
                break  # it waits for changes of a third region
        return False
