"""Supervisor of inbound replication on the leader, with one task per active remote region."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio

from dwd.files.space import SpaceTracker
from dwd.geo.core.lag import ArrivalStats, Staleness
from dwd.geo.replication.backfill import Backfiller
from dwd.geo.replication.dedup import DedupIndex
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.replication.restore_shadowed import ShadowedExtentRestorer
from dwd.geo.resync.client import ResyncClient, ResyncScopeFinder
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.metadata.metadata import Metadata
from dwd.model.errors import DwError, NothingToDo
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.runtime.aligned_ticks import next_beat
from dwd.segments.segments import Segments
from dwd.statemachine.cluster.version import WITH_MERGING_BY_NAME, WITH_SETTLING, all_nodes_are
from dwd.statemachine.geo import merge
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, MergeByName, PruneStableChanges

_CONFIRM_S: Final = 1.0  # interval between confirmations of the active-active changes seen here
_SETTLE_S: Final = 0.1  # pause between commands that prune stable changes, to leave time for clients


@attrs.define(eq=False)
class _SourceTask:
    progress: ReplicationProgress
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    turn: trio.CancelScope = attrs.field(factory=trio.CancelScope)  # the current pull or resync


class ReplicationSupervisor:
    """The leader task that starts and stops replication from each region."""

    def __init__(  # noqa: PLR0913, PLR0917  # a node's services and two settings
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceTracker,
        calls: RegionCalls,
        keeping: DivergentExporter,
        descend: ResyncScopeFinder,
        rate: Callable[[RegionId], int],
        target_s: float,
    ) -> None:
        """Initialize the supervisor.

        `keeping` preserves divergent local files before a full resync overwrites them, and `descend` determines the
        scope of that resync. `rate` returns a region's current inbound limit in bytes per second (0: unlimited).
        `target_s` is the replication lag target.
        """
        self._rate = rate
        self._target_s = target_s
        self._keeping = keeping
        self._descend = descend
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._calls = calls
        self._known = DedupIndex(metadata.state, segments)
        self._followed: dict[RegionId, _SourceTask] = {}
        self._changed = trio.Event()

    def changed(self) -> None:
        """Signal that the region table has changed."""
        self._changed.set()

    @property
    def progress(self) -> Mapping[RegionId, ReplicationProgress]:
        """The replication progress of each region. Empty except on the leader."""
        return {region: one.progress for region, one in self._followed.items()}

    def sync(self, region: RegionId) -> None:
        """Start a full resync from a region to repair known differences. Raises NothingToDo if it is paused."""
        followed = self._followed.get(region)
        if followed is None:
            raise NothingToDo("replication from that region is not running: run `dwd region resume` to continue")
        followed.progress.whole = True
        followed.turn.cancel()

    async def run(self) -> None:
        """Replicate from all active regions until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._confirm)
                nursery.start_soon(self._settle)
                nursery.start_soon(self._merge_by_name)
                nursery.start_soon(ShadowedExtentRestorer(self._metadata, self._segments, self._space, self._ways).run)
                while True:
                    self._changed = trio.Event()
                    wanted = {one.id for one in region_rows.regions(self._metadata.state) if self._is_followed(one)}
                    if wanted and not self._followed:
                        nursery.start_soon(self._known.look_through)
                    for region in wanted - self._followed.keys():
                        progress = ReplicationProgress(Staleness(trio.current_time()), ArrivalStats(self._target_s))
                        self._followed[region] = one = _SourceTask(progress)
                        nursery.start_soon(self._follow, region, one)
                    for region in self._followed.keys() - wanted:
                        self._followed.pop(region).scope.cancel()
                    await self._changed.wait()
        finally:
            self._followed.clear()

    async def _confirm(self) -> None:
        """Confirm received changes while there are no local writes, so that other regions can prune them."""
        while True:
            await next_beat(_CONFIRM_S)
            if merge.owes_word(self._metadata.state):
                with suppress(DwError):
                    await self._metadata.perform(Confirm())

    async def _merge_by_name(self) -> None:
        """Enable merging by name once an active-active realm exists and all nodes support it.

        An older node would write different rows.
        """
        state = self._metadata.state
        while not merge_rows.is_by_name(state):
            await next_beat(_CONFIRM_S)
            if merge.has_merging(state) and all_nodes_are(state, WITH_MERGING_BY_NAME):
                with suppress(DwError):
                    await self._metadata.perform(MergeByName())

    async def _settle(self) -> None:
        """Prune causally stable changes. Each confirmation prunes a limited number, so a backlog leaves more."""
        state = self._metadata.state
        while True:
            await next_beat(_CONFIRM_S)
            with suppress(DwError):
                while merge.has_merging(state) and merge.settled(state, 1) and all_nodes_are(state, WITH_SETTLING):
                    await self._metadata.perform(PruneStableChanges())
                    await trio.sleep(_SETTLE_S)

    def _is_followed(self, region: RegionRecord) -> bool:
        return region.id != self._metadata.state.volume.region and region.standing is RegionAdminState.ACTIVE

    def _way(self, region: RegionId, followed: _SourceTask) -> SourceRegion:
        parts = (self._metadata, self._segments, self._space, self._calls, followed.progress)
        return SourceRegion(region, *parts, partial(self._rate, region), self._known)

    def _ways(self) -> Mapping[RegionId, SourceRegion]:
        return {region: self._way(region, one) for region, one in self._followed.items()}

    async def _follow(self, region: RegionId, followed: _SourceTask) -> None:
        way = self._way(region, followed)
        with followed.scope:
            async with trio.open_nursery() as nursery:
                record = region_rows.find_region(self._metadata.state, region)
                if record is not None and record.has_data:
                    nursery.start_soon(Backfiller(way).run)
                await self._take_turns(way, followed)

    async def _take_turns(self, way: SourceRegion, followed: _SourceTask) -> None:
        while True:
            followed.turn = trio.CancelScope()
            with followed.turn:
                record = region_rows.find_region(self._metadata.state, way.region)
                if followed.progress.whole or (record is not None and record.torn):
                    await ResyncClient(way, self._keeping, self._descend).run()
                else:
                    await FeedClient(way).run()
