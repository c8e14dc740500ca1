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
from dwd.files.space import SpaceTracker
from dwd.files.writer import FileWriter
from dwd.gateways.admin.conflicts import ConflictBranchHandlers
from dwd.gateways.admin.geo import RegionHandlers
from dwd.gateways.peer.geo import RegionServices
from dwd.geo.conflicts.branches import ConflictBranches
from dwd.geo.conflicts.operations import ConflictOperations
from dwd.geo.failover.election import Failover
from dwd.geo.failover.freeze import FreezeHandler
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.gossip import RegionGossip
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.replication.bandwidth import BandwidthLimiter
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.feed_server import FeedServer
from dwd.geo.replication.remote_orphans import RemoteOrphans
from dwd.geo.replication.remote_sessions import RemoteSessions
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_forwarding import ForwardedWriteHandler, WriteForwarder
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.geo.resync.merkle_diff import ResyncScoper
from dwd.geo.resync.server import ResyncServer
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.host.wall_clock import BootClock, SystemClock
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_views import ReadViews
from dwd.model.region import LagTarget
from dwd.segments.segments import Segments
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.store import Store


@attrs.frozen
class GeoServices:
    """The geo-replication services of one node."""

    regions: Regions
    news: RegionGossip
    replicating: ReplicationSupervisor
    feeding: FeedServer
    telling: ResyncServer
    lag: RegionLag
    realms: RealmSettings
    changes: ForwardedWriteHandler
    forwarding: WriteForwarder
    levels: WriteQuorum
    conflicts: ConflictOperations
    pacing: BandwidthLimiter
    fail_over: Failover
    comparing: AntiEntropy
    strong: StrongReads
    recent: BoundedStaleness
    branches: ConflictBranchHandlers
    orphans: RemoteOrphans
    closing: FreezeHandler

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
    def at_verbs(self) -> RegionHandlers:
        """The handlers for region admin commands."""
        return RegionHandlers(self.regions, self.lag, self.replicating, self.comparing, self.realms, self.conflicts)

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
    space: SpaceTracker,
    mounts: Mounts,
    snapshots: ReadViews,
    kept: UnshippedStore,
    open_snapshot: Callable[[], AbstractContextManager[Store]],
    target: LagTarget,
) -> GeoServices:
    """Construct and connect the geo-replication services without starting them."""
    regions = Regions(identity, metadata, SystemClock(), peering, mounts.share, peering.ask_to_enter)
    reader = FileReader(metadata.state, segments)
    strays = DivergentExporter(snapshots, SalvagingReader(metadata.state, segments), metadata.state, kept)
    pacing = BandwidthLimiter(metadata.state, SystemClock())
    syncing = strays, ResyncScoper(snapshots, strays.keep_differing).differing
    replicating = ReplicationSupervisor(
        metadata, segments, space, peering.regions, *syncing, pacing.rate, target.seconds
    )
    agreeing = RealmReconfigurer(metadata, peering.regions, consensus, mounts.end_exclusiveness)
    realms = RealmSettings(regions, peering.regions, snapshots, agreeing)
    levels = WriteQuorum(metadata.state, BootClock(), target, lambda: consensus.alone)
    mounts.is_lag_bounded = target.is_bound
    sessions = RemoteSessions(metadata, peering.regions)
    feeding = FeedServer(metadata, segments, reader, pacing.rate, lambda: consensus.applied, levels.words)
    metadata.is_awaited_abroad, segments.on_written = feeding.is_awaited, feeding.written

    async def look() -> None:
        await realms.open_again()
        await sessions.end_removed()

    news = RegionGossip(regions, peering.regions, look, sessions.end_gone)
    return GeoServices(
        regions,
        news,
        replicating,
        feeding,
        ResyncServer(consensus, open_snapshot, metadata),
        RegionLag(regions, replicating, SystemClock(), lambda: consensus.leads, kept.names, news.probes, target),
        realms,
        ForwardedWriteHandler(
            metadata,
            FileWriter(metadata, segments, space, mounts.recalling),
            sessions,
            levels,
            mounts.expect_others,
            mounts.recalling.submit,
        ),
        WriteForwarder(metadata, peering.regions),
        levels,
        ConflictOperations(metadata, reader),
        pacing,
        Failover(metadata, peering.regions, BootClock(), levels),
        AntiEntropy(
            metadata, snapshots, peering.regions, lambda: replicating.progress, replicating.sync, strays.keep_differing
        ),
        StrongReads(metadata, peering.regions, levels),
        BoundedStaleness(metadata, peering.regions, BootClock(), target.stale_reads_s),
        ConflictBranchHandlers(ConflictBranches(consensus.node_id, metadata, kept), peering.others.answer_of),
        RemoteOrphans(metadata.state, peering.regions),
        FreezeHandler(realms, consensus, peering.others.answer_of),
    )
