"""Wiring of a node's geo-replication services."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import attrs
import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.consensus.consensus import Consensus
from dwd.daemon.peering import Peering
from dwd.files.mounts import Mounts
from dwd.files.reader import FileReader, SalvagingReader
from dwd.files.space import SpaceKeeper
from dwd.files.writer import FileWriter
from dwd.gateways.admin.conflicts import BranchVerbs
from dwd.gateways.admin.geo import RegionVerbs
from dwd.gateways.peer.geo import RegionServices
from dwd.geo.conflicts.branches import Branches
from dwd.geo.conflicts.operations import ConflictOperations
from dwd.geo.failover.election import FailOver
from dwd.geo.failover.freeze import Closing
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import Agreeing
from dwd.geo.gossip import RegionNews
from dwd.geo.io.unshipped_store import KeptFiles
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.replication.bandwidth import Pacing
from dwd.geo.replication.bounded_staleness import RecentReads
from dwd.geo.replication.feed_server import Feeding
from dwd.geo.replication.remote_orphans import OrphansAbroad
from dwd.geo.replication.remote_sessions import SessionsOfOthers
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_forwarding import ChangesOfOthers, Forwarding
from dwd.geo.replication.write_quorum import Levels
from dwd.geo.resync.anti_entropy import Comparing
from dwd.geo.resync.divergent_export import StrayKeeping
from dwd.geo.resync.merkle_diff import Descending
from dwd.geo.resync.server import Telling
from dwd.geo.supervisor import Replicating
from dwd.host.wall_clock import BootClock, SystemClock
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_views import Snapshots
from dwd.model.region import LagTarget
from dwd.segments.segments import Segments
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.store import Store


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
