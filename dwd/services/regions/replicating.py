"""Follow all other regions, where our group is led: a task for each that is present and not paused."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio

from dwd.geo.lagging import Arrivals, Staleness
from dwd.model.errors import DwError, NothingToDo
from dwd.model.region import RegionId, RegionStanding
from dwd.namespace import merge_rows, merging, region_rows
from dwd.namespace.records import RegionRecord
from dwd.namespace.region_commands import Confirm, MergeByName, SettleChanges
from dwd.namespace.sessions import WITH_MERGING_BY_NAME, WITH_SETTLING, all_nodes_are
from dwd.ports import RegionCalls
from dwd.services.files.space import SpaceKeeper
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.known_bytes import KnownBytes
from dwd.services.regions.region_mending import RegionMender
from dwd.services.regions.region_progress import Progress
from dwd.services.regions.region_pulling import RegionPuller, Way
from dwd.services.regions.region_syncing import Descend, RegionSyncer
from dwd.services.regions.region_uncovering import Uncovering
from dwd.services.regions.stray_keeping import StrayKeeping
from dwd.services.segments.segments import Segments
from dwd.services.timing.beats import next_beat

_CONFIRM_S: Final = 1.0  # between two words of what we have seen of active-active realms
_SETTLE_S: Final = 0.1  # between two commands that forget what is settled: users have the time between


@attrs.define(eq=False)
class _Followed:
    progress: Progress
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    turn: trio.CancelScope = attrs.field(factory=trio.CancelScope)  # of what is being done now


class Replicating:
    """One task of the node that leads."""

    def __init__(  # noqa: PLR0913, PLR0917 - the services of a node, and two settings
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceKeeper,
        calls: RegionCalls,
        keeping: StrayKeeping,
        descend: Descend,
        rate: Callable[[RegionId], int],
        target_s: float,
    ) -> None:
        """`keeping` saves what is here and is not that region's, before a whole sync takes its place.

        `descend`: find what such a sync is to speak of.
        `rate`: bytes a second that may come from a region now; 0: no bound.
        `target_s`: within which changes are to come.
        """
        self._rate = rate
        self._target_s = target_s
        self._keeping = keeping
        self._descend = descend
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._calls = calls
        self._known = KnownBytes(metadata.state, segments)
        self._followed: dict[RegionId, _Followed] = {}
        self._changed = trio.Event()

    def changed(self) -> None:
        """The table of regions says something else."""
        self._changed.set()

    @property
    def progress(self) -> Mapping[RegionId, Progress]:
        """How it goes with each; empty where the group is not led."""
        return {region: one.progress for region, one in self._followed.items()}

    def sync(self, region: RegionId) -> None:
        """Have a whole sync of a region, which brings what was found to differ. Raises NothingToDo: it is paused."""
        followed = self._followed.get(region)
        if followed is None:
            raise NothingToDo("that region is not followed now: `dwd region resume` lets it go on")
        followed.progress.whole = True
        followed.turn.cancel()

    async def run(self) -> None:
        """Until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._confirm)
                nursery.start_soon(self._settle)
                nursery.start_soon(self._merge_by_name)
                nursery.start_soon(Uncovering(self._metadata, self._segments, self._space, self._ways).run)
                while True:
                    self._changed = trio.Event()
                    wanted = {one.id for one in region_rows.regions(self._metadata.state) if self._is_followed(one)}
                    if wanted and not self._followed:
                        nursery.start_soon(self._known.look_through)
                    for region in wanted - self._followed.keys():
                        progress = Progress(Staleness(trio.current_time()), Arrivals(self._target_s))
                        self._followed[region] = one = _Followed(progress)
                        nursery.start_soon(self._follow, region, one)
                    for region in self._followed.keys() - wanted:
                        self._followed.pop(region).scope.cancel()
                    await self._changed.wait()
        finally:
            self._followed.clear()

    async def _confirm(self) -> None:
        """Others remember what we may not have seen: say so when we change nothing ourselves."""
        while True:
            await next_beat(_CONFIRM_S)
            if merging.owes_word(self._metadata.state):
                with suppress(DwError):
                    await self._metadata.perform(Confirm())

    async def _merge_by_name(self) -> None:
        """As soon as there is an active-active realm and all nodes can: an older one would write other rows."""
        state = self._metadata.state
        while not merge_rows.is_by_name(state):
            await next_beat(_CONFIRM_S)
            if merging.has_merging(state) and all_nodes_are(state, WITH_MERGING_BY_NAME):
                with suppress(DwError):
                    await self._metadata.perform(MergeByName())

    async def _settle(self) -> None:
        """A word of another region lets only so many changes be forgotten: after a backlog, more are settled."""
        state = self._metadata.state
        while True:
            await next_beat(_CONFIRM_S)
            with suppress(DwError):
                while merging.has_merging(state) and merging.settled(state, 1) and all_nodes_are(state, WITH_SETTLING):
                    await self._metadata.perform(SettleChanges())
                    await trio.sleep(_SETTLE_S)

    def _is_followed(self, region: RegionRecord) -> bool:
        return region.id != self._metadata.state.volume.region and region.standing is RegionStanding.ACTIVE

    def _way(self, region: RegionId, followed: _Followed) -> Way:
        parts = (self._metadata, self._segments, self._space, self._calls, followed.progress)
        return Way(region, *parts, partial(self._rate, region), self._known)

    def _ways(self) -> Mapping[RegionId, Way]:
        return {region: self._way(region, one) for region, one in self._followed.items()}

    async def _follow(self, region: RegionId, followed: _Followed) -> None:
        way = self._way(region, followed)
        with followed.scope:
            async with trio.open_nursery() as nursery:
                record = region_rows.find_region(self._metadata.state, region)
                if record is not None and record.has_data:
                    nursery.start_soon(RegionMender(way).run)
                await self._take_turns(way, followed)

    async def _take_turns(self, way: Way, followed: _Followed) -> None:
        while True:
            followed.turn = trio.CancelScope()
            with followed.turn:
                record = region_rows.find_region(self._metadata.state, way.region)
                if followed.progress.whole or (record is not None and record.torn):
                    await RegionSyncer(way, self._keeping, self._descend).run()
                else:
                    await RegionPuller(way).run()
