"""Wiring of a node's geo-replication services."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import attrs
import trio

from dwd.adapters.kept_files import KeptFiles
from dwd.adapters.wall_clock import BootClock, SystemClock
from dwd.codec.volume_identity import VolumeIdentity
from dwd.gateways.region_serving import RegionServices
from dwd.model.region import LagTarget
from dwd.namespace.commands import Command
from dwd.namespace.outcomes import Outcome
from dwd.namespace.store import Store
from dwd.peering import Peering
from dwd.services.consensus.consensus import Consensus
from dwd.services.files.mounts import Mounts
from dwd.services.files.reading import FileReader, SalvagingReader
from dwd.services.files.space import SpaceKeeper
from dwd.services.files.storing import FileWriter
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.snapshots import Snapshots
from dwd.services.regions.agreeing import Agreeing
from dwd.services.regions.branches import Branches
from dwd.services.regions.closing import Closing
from dwd.services.regions.conflict_operations import ConflictOperations
from dwd.services.regions.fail_over import FailOver
from dwd.services.regions.realm_settings import RealmSettings
from dwd.services.regions.recent_reads import RecentReads
from dwd.services.regions.region_comparing import Comparing
from dwd.services.regions.region_descending import Descending
from dwd.services.regions.region_feeding import Feeding
from dwd.services.regions.region_forwarding import ChangesOfOthers, Forwarding
from dwd.services.regions.region_lag import RegionLag
from dwd.services.regions.region_levels import Levels
from dwd.services.regions.region_news import RegionNews
from dwd.services.regions.region_orphans import OrphansAbroad
from dwd.services.regions.region_pacing import Pacing
from dwd.services.regions.region_sessions import SessionsOfOthers
from dwd.services.regions.region_telling import Telling
from dwd.services.regions.regions import Regions
from dwd.services.regions.replicating import Replicating
from dwd.services.regions.stray_keeping import StrayKeeping
from dwd.services.regions.strong_reads import StrongReads
from dwd.services.segments.segments import Segments
from dwd.serving_branches import BranchVerbs
from dwd.serving_regions import RegionVerbs


@attrs.frozen
class Abroad:
    """The geo-replication services of one node."""

    regions: Regions
    news: RegionNews
    replicating: Replicating
    feeding: Feeding
    telling: Telling
    lag: RegionLag
    realms: RealmSettings
    changes: ChangesOfOthers
    forwarding: Forwarding
    levels: Levels
    conflicts: ConflictOperations
    pacing: Pacing
    fail_over: FailOver
    comparing: Comparing
    strong: StrongReads
    recent: RecentReads
    branches: BranchVerbs
    orphans: OrphansAbroad
    closing: Closing

    @property
    def of_the_leader(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """Tasks that run only on the leader."""
        return self.news.run, self.replicating.run, self.fail_over.run_leading, self.comparing.run

    @property
    def on_applied(self) -> Sequence[Callable[[Command, Outcome], None]]:
        """Callbacks invoked for each applied command."""
        return self.feeding.applied, self.forwarding.applied, self.levels.applied, self.fail_over.applied

    async def run(self) -> None:
        """Run the tasks that every node runs, whether or not it is the leader."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.telling.run)
            nursery.start_soon(self.fail_over.run)
            nursery.start_soon(self.recent.run)

    @property
    def at_verbs(self) -> RegionVerbs:
        """The handlers for region admin commands."""
        return RegionVerbs(self.regions, self.lag, self.replicating, self.comparing, self.realms, self.conflicts)

    @property
    def services(self) -> RegionServices:
        """The services exposed to nodes in remote regions."""
        return RegionServices(
            known=self.news.who_calls,
            feed=self.feeding.feed,
            segment=self.feeding.segment,
            files=lambda region, request: self.feeding.files(request, partial(self.telling.laid, region)),
            begin_sync=self.telling.begin,
            answer_sync=self.telling.answer,
            acked=self.feeding.acked,
            change=self.changes.change,
            store=self.changes.store,
            tell=self.news.answer,
            close_realm=self.closing.close,
            sessions=self.changes.sessions.answer,
            hold=self.pacing.hold,
            word=self.fail_over.word,
            vote=self.fail_over.vote,
            digests=self.comparing.digests,
            begin_comparing=self.telling.begin_comparing,
            subtrees=self.telling.subtrees,
            leaves=self.comparing.leaves,
            confirm=self.strong.confirm,
        )

    def changed(self) -> None:
        """Notify the services that the region table has changed."""
        self.news.changed()
        self.replicating.changed()
        self.fail_over.changed()


def connect_regions(  # noqa: PLR0913, PLR0917  # one parameter per service
    identity: VolumeIdentity,
    consensus: Consensus,
    peering: Peering,
    metadata: Metadata,
    segments: Segments,
    space: SpaceKeeper,
    mounts: Mounts,
    snapshots: Snapshots,
    kept: KeptFiles,
    open_snapshot: Callable[[], AbstractContextManager[Store]],
    target: LagTarget,
) -> Abroad:
    """Construct and connect the geo-replication services without starting them."""
    regions = Regions(identity, metadata, SystemClock(), peering, mounts.share, peering.ask_to_enter)
    reader = FileReader(metadata.state, segments)
    strays = StrayKeeping(snapshots, SalvagingReader(metadata.state, segments), metadata.state, kept)
    pacing = Pacing(metadata.state, SystemClock())
    syncing = strays, Descending(snapshots, strays.keep_differing).differing
    replicating = Replicating(metadata, segments, space, peering.regions, *syncing, pacing.rate, target.seconds)
    agreeing = Agreeing(metadata, peering.regions, consensus, mounts.end_exclusiveness)
    realms = RealmSettings(regions, peering.regions, snapshots, agreeing)
    levels = Levels(metadata.state, BootClock(), target, lambda: consensus.alone)
    mounts.is_lag_bounded = target.is_bound
    sessions = SessionsOfOthers(metadata, peering.regions)
    feeding = Feeding(metadata, segments, reader, pacing.rate, lambda: consensus.applied, levels.words)
    metadata.is_awaited_abroad, segments.on_written = feeding.is_awaited, feeding.written

    async def look() -> None:
        await realms.open_again()
        await sessions.end_removed()

    news = RegionNews(regions, peering.regions, look, sessions.end_gone)
    return Abroad(
        regions,
        news,
        replicating,
        feeding,
        Telling(consensus, open_snapshot, metadata),
        RegionLag(regions, replicating, SystemClock(), lambda: consensus.leads, kept.names, news.probes, target),
        realms,
        ChangesOfOthers(metadata, FileWriter(metadata, segments, space), sessions, levels, mounts.expect_others),
        Forwarding(metadata, peering.regions),
        levels,
        ConflictOperations(metadata, reader),
        pacing,
        FailOver(metadata, peering.regions, BootClock(), levels),
        Comparing(
            metadata, snapshots, peering.regions, lambda: replicating.progress, replicating.sync, strays.keep_differing
        ),
        StrongReads(metadata, peering.regions, levels),
        RecentReads(metadata, peering.regions, BootClock(), target.stale_reads_s),
        BranchVerbs(Branches(consensus.node_id, metadata, kept), peering.others.answer_of),
        OrphansAbroad(metadata.state, peering.regions),
        Closing(realms, consensus, peering.others.answer_of),
    )
