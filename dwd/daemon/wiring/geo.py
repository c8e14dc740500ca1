"""Wiring of a node's geo-replication services."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import attrs
import trio

from dwd.cluster.user_store import UserStore
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.feature import Feature
from dwd.daemon.fork_guard import ForkGuard
from dwd.daemon.peering import Peering
from dwd.daemon.wiring.hooks import Hooks
from dwd.geo.conflicts.branches import ConflictBranches
from dwd.geo.conflicts.operations import ConflictOperations
from dwd.geo.dissolver import GroupDissolver
from dwd.geo.failover.election import Failover
from dwd.geo.failover.freeze import FreezeHandler
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.gossip import RegionGossip
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.lag_report import RegionLag
from dwd.geo.profiles import ProfileGate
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
from dwd.geo.user_replication import UserReplicator
from dwd.model.region import LagTarget, RegionId
from dwd.model.user import User
from dwd.monitoring.sources import MonitoringSource
from dwd.security.audit.core.records import Event
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.conflicts import ConflictBranchHandlers
from dwd.servers.admin.geo import RegionHandlers
from dwd.servers.peer.geo import RegionServices
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.store import Store
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.reader import FileReader, SalvagingReader
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.writer import FileWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.storage.segments.segments import Segments
from dwd.system.host.wall_clock import BootClock, SystemClock


@attrs.frozen
class GeoServices:
    """The geo-replication services of one node."""

    regions: Regions
    gossip: RegionGossip
    replication_supervisor: ReplicationSupervisor
    feed_source: FeedServer
    resync_server: ResyncServer
    lag: RegionLag
    realms: RealmSettings
    changes: ForwardedWriteHandler
    forwarding: WriteForwarder
    levels: WriteQuorum
    conflicts: ConflictOperations
    bandwidth_limiter: BandwidthLimiter
    fail_over: Failover
    comparing: AntiEntropy
    strong: StrongReads
    recent: BoundedStaleness
    branches: ConflictBranchHandlers
    orphans: RemoteOrphans
    closing: FreezeHandler
    dissolver: GroupDissolver
    users: UserReplicator
    forks: ForkGuard

    @property
    def fork_feature(self) -> Feature:
        """The findings and the last task of the guard against old copies. The peer stack runs its others."""
        return Feature(monitoring=MonitoringSource(self.forks.symptoms), before_stop=(self.forks.before_stop,))

    @property
    def profiles(self) -> ProfileGate:
        """The gate through which all calls to and from other regions pass."""
        return self.regions.profiles

    @property
    def leader_tasks(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """Tasks that run only on the leader."""
        return (
            self.gossip.run,
            self.replication_supervisor.run,
            self.fail_over.run_leading,
            self.comparing.run,
            self.dissolver.run,
        )

    @property
    def on_applied(self) -> Sequence[Callable[[Command, Outcome], None]]:
        """Callbacks invoked for each applied command."""
        return self.feed_source.applied, self.forwarding.applied, self.levels.applied, self.fail_over.applied

    async def run(self) -> None:
        """Run the tasks that every node runs, whether or not it is the leader."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.resync_server.run)
            nursery.start_soon(self.fail_over.run)
            nursery.start_soon(self.recent.run)

    @property
    def at_commands(self) -> RegionHandlers:
        """The handlers for region admin commands."""
        return RegionHandlers(
            self.regions,
            self.lag,
            self.replication_supervisor,
            self.comparing,
            self.realms,
            self.conflicts,
            self.dissolver,
        )

    @property
    def services(self) -> RegionServices:
        """The services exposed to nodes in remote regions."""
        return RegionServices(
            known=self.gossip.authorize_caller,
            feed=self.feed_source.feed,
            segment=self.feed_source.segment,
            files=lambda region, request: self.feed_source.files(request, partial(self.resync_server.laid, region)),
            begin_sync=self.resync_server.begin,
            serve_sync=self.resync_server.handle_request,
            acked=self.feed_source.acked,
            change=self.changes.change,
            store=self.changes.store,
            list_regions=partial(self.forks.gossip, self.gossip.handle_request),
            close_realm=self.closing.close,
            sessions=self.changes.sessions.handle_request,
            hold=self.bandwidth_limiter.hold,
            renew_primary_lease=self.fail_over.grant_lease,
            vote=self.fail_over.vote,
            fence=self.fail_over.fences.handle_request,
            digests=self.comparing.digests,
            begin_comparing=self.resync_server.begin_comparing,
            subtrees=self.resync_server.subtrees,
            leaves=self.comparing.leaves,
            confirm=self.strong.confirm,
            report_profiles=self.profiles.receive,
            enable_profile=self.profiles.enable,
            merge_users=self.users.receive,
            check_profiles=self.profiles.check_caller,
        )

    def changed(self) -> None:
        """Notify the services that the region table has changed."""
        self.gossip.changed()
        self.profiles.changed()
        self.users.changed.set()
        self.replication_supervisor.changed()
        self.fail_over.changed()


async def _audit_export(audit: AuditTrail, path: str, name: str) -> None:
    if audit.is_enabled:
        await audit.record_durably(Event(kind="system", action="sealed file export", path=path, detail={"to": name}))


def _audit_user(audit: AuditTrail, sender: RegionId, before: User | None, after: User | None) -> None:
    detail = {"region": str(sender), "name": next(user.identity.name for user in (after, before) if user)}
    if after is not None:
        detail["role"] = str(after.identity.role)
        detail["access_keys"] = " ".join(credential.access_key for credential in after.credentials)
        detail["grant"] = after.grant.reason if after.grant else ""
    audit.record(Event(kind="system", action="user replicated" if after else "user removal replicated", detail=detail))


async def _reconcile(realms: RealmSettings, sessions: RemoteSessions) -> None:
    await realms.unfreeze_expired()
    await sessions.end_removed()


def connect_regions(
    identity: VolumeIdentity,
    consensus: Consensus,
    peering: Peering,
    metadata: Metadata,
    segments: Segments,
    space: SpaceTracker,
    mounts: Mounts,
    snapshots: ReadViews,
    unshipped: UnshippedStore,
    open_snapshot: Callable[[], AbstractContextManager[Store]],
    target: LagTarget,
    audit: AuditTrail,
    hooks: Hooks,
) -> GeoServices:
    """Construct and connect the geo-replication services without starting them."""
    forks = ForkGuard(identity, consensus, metadata, peering.regions)
    calls = ProfileGate(metadata, forks, lambda: consensus.applied, enable=hooks.enable_profile)
    join, redial = peering.request_admission, peering.regions.redial
    regions = Regions(identity, metadata, SystemClock(), peering, mounts.share, join, calls, redial)
    reader, writer = FileReader(metadata.state, segments), FileWriter(metadata, segments, space, mounts.recalling)
    salvaging = SalvagingReader(metadata.state, segments)
    exporter = DivergentExporter(snapshots, salvaging, metadata.state, unshipped, partial(_audit_export, audit))
    bandwidth_limiter = BandwidthLimiter(metadata.state, SystemClock())
    differing = ResyncScoper(snapshots, exporter.keep_differing).differing
    supervisor = ReplicationSupervisor(
        metadata, segments, space, calls, exporter, differing, bandwidth_limiter.rate, target.seconds
    )
    reconfigurer = RealmReconfigurer(metadata, calls, consensus, mounts.end_exclusiveness)
    realms = RealmSettings(regions, calls, snapshots, reconfigurer)
    levels = WriteQuorum(metadata.state, BootClock(), target, is_alone=lambda: consensus.alone)
    sessions = RemoteSessions(metadata, calls)
    feed_source = FeedServer(
        metadata,
        segments,
        reader,
        bandwidth_limiter.rate,
        lambda: consensus.applied,
        levels.deferred_acks,
        history=forks.own,
    )
    hooks.is_awaited_remotely.fill(feed_source.is_awaited)
    hooks.on_written.fill(feed_source.written)

    sync, progress = supervisor.sync, lambda: supervisor.progress
    anti_entropy = AntiEntropy(metadata, snapshots, calls, progress, sync, exporter.keep_differing)
    gossip = RegionGossip(regions, calls, partial(_reconcile, realms, sessions), sessions.end_gone)
    failover = Failover(metadata, calls, BootClock(), levels)
    lag = RegionLag(
        regions,
        supervisor,
        SystemClock(),
        lambda: consensus.leads,
        unshipped.names,
        gossip.probes,
        target,
        failover.fences.is_out_of_sync,
    )
    return GeoServices(
        regions,
        gossip,
        supervisor,
        feed_source,
        ResyncServer(consensus, open_snapshot, metadata),
        lag,
        realms,
        ForwardedWriteHandler(metadata, writer, sessions, levels, mounts.expect_others, mounts.recalling.submit),
        WriteForwarder(metadata, calls),
        levels,
        ConflictOperations(metadata, reader),
        bandwidth_limiter,
        failover,
        anti_entropy,
        StrongReads(metadata, calls, levels),
        BoundedStaleness(metadata, calls, BootClock(), target.stale_reads_s),
        ConflictBranchHandlers(ConflictBranches(consensus.node_id, metadata, unshipped), peering.others.run_on_node),
        RemoteOrphans(metadata.state, calls),
        FreezeHandler(realms, consensus, peering.others.run_on_node),
        GroupDissolver(metadata, sessions.end_removed),
        UserReplicator(metadata, UserStore(metadata, SystemClock()), calls, partial(_audit_user, audit)),
        forks,
    )
