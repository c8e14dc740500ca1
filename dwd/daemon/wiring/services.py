"""Wiring of a node's services.

Drivers are connected to services only here and in dwd.daemon.node, dwd.daemon.startup and dwd.daemon.peer_network.
"""

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import chain

import attrs
import trio

from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.cluster import Cluster
from dwd.cluster.membership import Membership
from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.offline_sessions import OfflineSessions
from dwd.cluster.users import Users
from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.codec.encryption import SecretKey
from dwd.codec.segment_frames import FrameCodec
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions
from dwd.daemon.dormancy import Dormancy
from dwd.daemon.feature import Feature, FeatureContext, served_commands
from dwd.daemon.group_host import dial_replica
from dwd.daemon.operator_files import budget_file, mute_file
from dwd.daemon.ownership import Ownership
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.peering import Peering
from dwd.daemon.recovery.bucket_guard import BucketGuard
from dwd.daemon.startup import NodeStartup
from dwd.daemon.wiring import (
    alerts,
    anomalies,
    backup,
    balance,
    catalog,
    compliance,
    copies,
    cve,
    directory_paths,
    drills,
    expiry,
    group_data,
    keys,
    node_status,
    operations,
    partitions,
    posture,
    quotas,
    recovery,
    region_access,
    regions,
    replicas,
    retention,
    schedules,
    slo,
    tiers,
    trash,
    users,
)
from dwd.daemon.wiring import audit as audit_wiring
from dwd.daemon.wiring import bricks as bricks_wiring
from dwd.daemon.wiring import buckets as bucket_wiring
from dwd.daemon.wiring import cluster as cluster_wiring
from dwd.daemon.wiring import snapshots as snapshot_wiring
from dwd.daemon.wiring import upgrade as upgrade_wiring
from dwd.daemon.wiring.geo import GeoServices, connect_regions
from dwd.geo.conflicts.monitor import ConflictMonitor
from dwd.geo.io.sealed_branches import SealedBranches
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.model.cluster import Area
from dwd.model.ids import BrickId, NodeId, SegmentId
from dwd.model.region import LagTarget
from dwd.model.units import DAY_S
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.defragmentation import DefragmentationMonitor
from dwd.monitoring.health import Health
from dwd.monitoring.health_scan import every_symptom
from dwd.monitoring.history import History
from dwd.monitoring.locks import lock_symptoms
from dwd.monitoring.lost_and_found import lost_and_found_symptoms
from dwd.monitoring.migration import MigrationMonitor
from dwd.monitoring.overview import Overview
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.sources import MonitoringSource, MonitoringSources
from dwd.monitoring.status import NodeFacts, StatusService
from dwd.monitoring.symptoms import lost_mirror_symptoms
from dwd.operations.scheduler.io.job_process import run_job
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.operations.upgrade.finalize import Upgrade
from dwd.partitions.controller import Controller
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.partitions.replica import ReplicaService
from dwd.partitions.survey import Survey
from dwd.ports import Brick
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.leader_proxy import served_for_peers
from dwd.servers.admin.server import BoundAdminCommand, with_commands
from dwd.servers.admin.services import AdminServices, ClusterServices
from dwd.servers.mount.services import MountServices
from dwd.servers.web.logins import Logins
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import SyncGroup
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.buckets import Buckets, listed_partitions
from dwd.storage.bricks.ejector import Ejector
from dwd.storage.bricks.io.bucket import BucketOpener
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.storage.bricks.io.directory import BrickDirectory, open_brick
from dwd.storage.bricks.io.free_space import measure_space
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.bricks.io.new_prefix import NewPrefixes
from dwd.storage.bricks.roster import BrickRoster
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.role import NodeRole
from dwd.storage.files.api import FileApi
from dwd.storage.files.apply_events import ApplyEventDispatcher
from dwd.storage.files.mount_metrics import MountMetricsAggregator
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.reader import FileReader
from dwd.storage.files.reaper import Reaper
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.writer import EarlyAckHooks, FileWriter
from dwd.storage.maintenance import eta
from dwd.storage.maintenance.brick_operations import BrickOperations
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.brick_replacement import BrickReplacer
from dwd.storage.maintenance.bucket_migration import BucketMigrator
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.conversion import Converter
from dwd.storage.maintenance.convert_mixed import MixedSegmentConverter
from dwd.storage.maintenance.core.deletion_bursts import DeletionBursts
from dwd.storage.maintenance.damage_reports import DamageReports
from dwd.storage.maintenance.defragmentation import Defragmenter
from dwd.storage.maintenance.fsck import Fsck
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.log_space import LogSpace
from dwd.storage.maintenance.mirroring import MirrorMaintainer
from dwd.storage.maintenance.placement_reports import PlacementReports
from dwd.storage.maintenance.protection import ProtectionOperations
from dwd.storage.maintenance.quorum_space import QuorumSpace
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.maintenance.read_levels import ReadLevelOperations
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.maintenance.scrub import Scrubber
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.shard_migration import ShardMigrator
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_consistency import ReadConsistency
from dwd.storage.metadata.read_views import ReadViews
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.loader import OpenMetadata
from dwd.storage.metastore.sqlite_snapshot import open_snapshot
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.version import program_version
from dwd.system.host.wall_clock import BootClock, FileClock, SystemClock
from dwd.system.net.unix_listener import peer_of
from dwd.system.runtime.tracing import Tracing
from dwd.wire.health import Symptom

_CATCH_UP_S = 0.05  # delay before a follower retries a read for which its state may be stale
# The root group has the nodes, bricks and settings, and records the command that led to a call in another group.
_GROUP_COMMANDS = frozenset({
    "status", "statistics", "fsck", "health", "health detail", "metrics show", "top", "lock ls", "protect", "where",
    "what-if lose", "scrub start", "scrub status", "heal status", "heal set", "brick ls", "brick balance", "read-level",
})  # fmt: skip


@attrs.frozen
class NodeResources:
    """The open resources and settings on which the services are built."""

    data_dir: DataDirectory
    locations: BrickLocations
    local_bricks: Mapping[BrickId, BrickDirectory]  # open bricks
    bricks: Bricks
    opened: OpenMetadata
    options: ServeOptions
    peering: Peering
    consensus: Consensus
    measure_s: float  # how often a mount reports its metrics
    tracing: Tracing
    lag_target: LagTarget
    lead_in: Area
    bucket_guard: BucketGuard
    ownership: Ownership | None = None  # if the log is in PostgreSQL

    @property
    def identity(self) -> VolumeIdentity:
        """The identity of the volume and this node."""
        return self.locations.identity

    @property
    def key(self) -> SecretKey | None:
        """The volume key, if the volume is encrypted."""
        return key_of(self.identity.volume)

    @property
    def part(self) -> NodeRole:
        """This node's role in its Raft group."""
        return NodeRole(self.identity.node, lambda: self.consensus.leads, lambda: self.consensus.alone)


@attrs.frozen
class Node:
    """The services of an open volume."""

    identity: VolumeIdentity
    consensus: Consensus
    bricks: Bricks
    mounts: Mounts
    garbage: GarbageCollector
    orphans: OrphanTracker
    damage: DamageReports
    space: SpaceTracker
    mirroring: MirrorMaintainer
    leading: Sequence[Callable[[], Awaitable[None]]]  # tasks that run only on the leader
    step_down: Callable[[], Awaitable[None]]  # called before shutdown
    peering: Peering
    geo: GeoServices
    node_startup: NodeStartup
    mount_services: MountServices
    admin: AdminServices
    tracing: Tracing
    features: Sequence[Feature]
    audit: AuditTrail
    replica: ReplicaService

    @cached_property
    def dormancy(self) -> Dormancy:
        """The control of this node's dormancy."""
        state, is_root = self.mount_services.metadata.state, not self.identity.group
        return Dormancy(self.consensus, state, self.peering, self.bricks, self.space, self.mounts, is_root)

    async def run(self) -> None:
        """Run all background tasks. The first failure cancels the rest."""
        self.mounts.before_hello = self.dormancy.wake
        self.dormancy.review()  # before any link is opened
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.dormancy.run)
            nursery.start_soon(self.consensus.status.while_leading, self.dormancy.pace_learners)
            nursery.start_soon(self.run_for_fsck)
            for service in (self.mirroring, self.space, self.admin.health, self.admin.overview, self.geo):
                nursery.start_soon(service.run)
            nursery.start_soon(self.consensus.status.while_leading, self._lead)
            for task in chain.from_iterable(feature.early_tasks for feature in self.features):
                nursery.start_soon(task)
            await self.mounts.loaded.wait()
            for task in chain.from_iterable(feature.tasks for feature in self.features):
                nursery.start_soon(task)

    async def run_for_fsck(self) -> None:
        """Run only the tasks needed to inspect the volume."""
        async with trio.open_nursery() as nursery:
            for service in (self.consensus, self.bricks, self.orphans, self.damage, self.mounts, self.peering):
                nursery.start_soon(service.run)
            nursery.start_soon(self._sweep)
            nursery.start_soon(self.admin.upgrade.run)
            if not self.mounts.loaded.is_set():
                nursery.start_soon(partial(self.node_startup.perform, in_cluster=True))

    def commands(self) -> list[BoundAdminCommand]:
        """Return the handlers of all admin commands, each routed to the node that runs it."""
        return served_commands(self.features, self.admin)

    async def stopping(self) -> None:
        """Run the features' tasks that precede a clean stop."""
        for task in chain.from_iterable(feature.before_stop for feature in self.features):
            await task()

    async def stopped(self) -> None:
        """Run the features' final tasks, after a clean stop."""
        for task in chain.from_iterable(feature.at_stop for feature in self.features):
            await task()

    async def _sweep(self) -> None:
        """Run garbage sweeps, once everything logged by earlier runs of this node has been applied."""
        await self.mounts.loaded.wait()
        await self.garbage.run_sweeps()

    async def _lead(self) -> None:
        """Run the leader-only tasks. Work interrupted by cancellation can be resumed from the records."""
        await self.mounts.loaded.wait()
        self.admin.mover.balance()  # resume an interrupted rebalance
        async with trio.open_nursery() as nursery:
            for service in self.leading:
                nursery.start_soon(service)


@attrs.frozen
class _FileServices:
    """The services that handle mount requests."""

    metadata: Metadata
    segments: Segments
    space: SpaceTracker
    offline_sessions: OfflineSessions
    reaper: Reaper
    orphans: OrphanTracker
    mounts: Mounts
    tracing: Tracing
    buckets: Buckets
    traffic: BucketTraffic
    audit: AuditTrail
    log_space: LogSpace

    def mount_services(self, consensus: Consensus, geo: GeoServices) -> MountServices:
        """Return the services used by a mount connection."""
        metadata, space = self.metadata, self.space
        reader = FileReader(metadata.state, self.segments, lambda: 0.0 if consensus.alone else _CATCH_UP_S)
        early_ack = EarlyAckHooks(geo.levels.is_eventual, self.mounts.send_logged)
        writer = FileWriter(metadata, self.segments, space, self.mounts.recalling, early_ack)
        freshness = ReadConsistency(metadata.state, consensus.reads, consensus.status)
        files = FileApi(
            metadata, writer, space, self.mounts.recalling, geo.forwarding, geo.levels, self.log_space.check
        )
        return MountServices(
            metadata=metadata,
            mounts=self.mounts,
            orphans=self.orphans,
            reader=reader,
            files=files,
            space=space,
            freshness=freshness,
            pid_of=lambda stream: peer_of(stream).pid,
            tracing=self.tracing,
            strong=geo.strong,
            recent=geo.recent,
        )


def _owns(state: State, group: int, segment: SegmentId) -> bool:
    """Return whether a group may remove a segment's shards. A new replica's empty state looks like the root group's."""
    return state.partitions.group.id == group and state.partitions.owns_segment(segment)


def _is_replica(resources: NodeResources, node: NodeId) -> bool:
    return not resources.identity.group or node in resources.consensus.members.members


def _placement(state: State, group: int) -> frozenset[NodeId] | None:
    return frozenset(state.partitions.group.replicas) if group else None


def _file_services(resources: NodeResources, state: State) -> _FileServices:
    identity, bricks, consensus, tracing = resources.identity, resources.bricks, resources.consensus, resources.tracing
    metadata = Metadata(consensus, state, FileClock())
    segments = Segments(identity.volume, bricks, identity.protection, FrameCodec(resources.key, identity.compresses))
    segments.restrict_to(partial(_owns, state, identity.group))
    space = SpaceTracker(bricks, identity.protection, state, resources.data_dir.space, lambda: consensus.pending_bytes)
    orphans = OrphanTracker(metadata, resources.peering.release_orphans)
    measures = MountMetricsAggregator(SystemClock(), resources.measure_s)
    mounts = Mounts(identity.volume, metadata, orphans, space, measures, resources.part)
    mounts.tracing = tracing.wanted
    offline_sessions = OfflineSessions(
        identity.node, metadata, consensus.status.silence_s, partial(_is_replica, resources)
    )
    traffic = BucketTraffic()
    opener = BucketOpener(identity.volume, traffic, partial(listed_partitions, state, identity.group))
    buckets = Buckets(metadata, partial(resources.bucket_guard.open, opener))
    reaper = Reaper(metadata, offline_sessions.holding)
    audit = AuditTrail(metadata, SystemClock())
    quorum_space = QuorumSpace(consensus, state, space, resources.peering.others.metadata_free)
    space.may_rely_on_peers = quorum_space.is_expected
    log_space = LogSpace(resources.data_dir.reserve, consensus, metadata, space, quorum_space, mounts.can_move)
    metadata.may_stall = lambda: resources.data_dir.reserve.is_short
    return _FileServices(
        metadata,
        segments,
        space,
        offline_sessions,
        reaper,
        orphans,
        mounts,
        tracing,
        buckets,
        traffic,
        audit,
        log_space,
    )


@attrs.frozen
class _MaintenanceServices:
    """The background maintenance services, which share one I/O budget."""

    throttle: BackgroundThrottle
    compactor: Compactor
    healer: Healer
    damage: DamageReports
    mover: Rebalancer
    migrator: BucketMigrator
    scrubber: Scrubber
    garbage: GarbageCollector
    converter: Converter
    defragmenter: Defragmenter
    ejector: Ejector
    mirroring: MirrorMaintainer

    @property
    def leader_tasks(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """Tasks that run only on the leader."""
        services = (self.garbage, self.compactor, self.healer, self.mover, self.scrubber, self.converter)
        return [service.run for service in (*services, self.migrator, self.defragmenter)]


def _maintenance_services(resources: NodeResources, file_services: _FileServices) -> _MaintenanceServices:
    metadata, segments, budget = file_services.metadata, file_services.segments, budget_file(resources.data_dir.path)
    throttle = BackgroundThrottle(
        budget.read(), lambda: segments.counters.bytes_read + segments.counters.bytes_written, budget.write
    )
    claims = SegmentLocks()
    migration = ShardMigrator(metadata, segments, claims, throttle)
    bursts, reaper, space = DeletionBursts(), file_services.reaper, file_services.space
    compactor = Compactor(metadata, segments, lambda: bursts.defers_round(reaper.reaped) and space.has_ample_space)
    healer = Healer(metadata, segments, migration, compactor)
    damage = DamageReports(metadata.state, resources.part.leads, healer.damaged, resources.peering.report_damage)
    segments.on_damage = damage.damaged
    refitter = MixedSegmentConverter(metadata, segments, compactor, throttle)
    period_s = resources.options.policy.scrub_days * DAY_S
    scrubber = Scrubber(metadata, segments, refitter, throttle, SystemClock(), period_s=period_s)
    scrubber.bucket_period_s = resources.options.bucket_scrub_days * DAY_S
    mirroring = MirrorMaintainer(resources.consensus, metadata.state, resources.opened.mirrors)
    scrubber.after_pass.append(mirroring.scrub)
    migrator = BucketMigrator(metadata, segments, claims, compactor, throttle)
    migrator.on_moved = healer.wake  # its counts describe the old locations
    garbage = GarbageCollector(metadata, segments, file_services.space, claims, resources.part)
    compactor.collector = garbage
    defragmenter = Defragmenter(metadata, compactor, throttle, file_services.space, garbage.holds, segments.protection)
    resources.consensus.on_applied.append(defragmenter.applied)
    return _MaintenanceServices(
        throttle=throttle,
        compactor=compactor,
        healer=healer,
        damage=damage,
        mover=Rebalancer(metadata, segments, migration, migrator=migrator),
        migrator=migrator,
        scrubber=scrubber,
        garbage=garbage,
        defragmenter=defragmenter,
        converter=Converter(metadata, segments, compactor, throttle, partial(open_snapshot, resources.data_dir.store)),
        ejector=Ejector(metadata, resources.bricks, resources.identity.protection),
        mirroring=mirroring,
    )


def connect(resources: NodeResources, state: State) -> Node:
    """Construct and connect all services of a node without starting them."""
    consensus, peering = resources.consensus, resources.peering
    file_services = _file_services(resources, state)
    maintenance = _maintenance_services(resources, file_services)
    snapshots = ReadViews(consensus, partial(open_snapshot, resources.data_dir.store))
    placement = partial(_placement, state, resources.identity.group)
    membership = Membership(
        consensus, peering, file_services.metadata, file_services.mounts.share, resources.lead_in, placement=placement
    )
    path, key = resources.data_dir.path, resources.key
    geo = connect_regions(
        identity=resources.identity,
        consensus=consensus,
        peering=peering,
        metadata=file_services.metadata,
        segments=file_services.segments,
        space=file_services.space,
        mounts=file_services.mounts,
        snapshots=snapshots,
        unshipped=SealedBranches(path, key) if key else UnshippedStore(path),
        open_snapshot=partial(open_snapshot, resources.data_dir.store),
        target=resources.lag_target,
        audit=file_services.audit,
    )
    cluster_services = _cluster(resources, file_services, maintenance, snapshots, membership, geo)
    sources, files = MonitoringSources(), file_services.mount_services(consensus, geo)
    admin = _admin_services(resources, file_services, maintenance, snapshots, cluster_services, sources)
    replica = replicas.service(consensus, files, admin, membership)
    features = _features(resources, file_services, maintenance, snapshots, files, admin, replica)
    features += [*region_access.connect(geo, consensus, file_services.audit, features), geo.fork_feature]
    features += _monitors(file_services.log_space, maintenance, geo)
    sources.sources.extend(feature.monitoring for feature in features)
    startup = _register_callbacks(resources, file_services, maintenance, admin, geo, features, replica)
    if resources.identity.group:
        consensus.on_applied.append(partial(_configured, startup, membership, maintenance.mover))
        consensus.on_replaced.append(startup.attach)
    root_tasks = (cluster_services.ca_rotator.run, maintenance.ejector.run, *geo.leader_tasks)
    return Node(
        identity=resources.identity,
        consensus=consensus,
        bricks=resources.bricks,
        mounts=file_services.mounts,
        garbage=maintenance.garbage,
        orphans=file_services.orphans,
        damage=maintenance.damage,
        space=file_services.space,
        mirroring=maintenance.mirroring,
        leading=(
            partial(geo.orphans.run, file_services.reaper),
            membership.run,
            file_services.offline_sessions.run,
            file_services.mounts.fences.lift_unneeded,
            *(() if resources.identity.group else root_tasks),
            *maintenance.leader_tasks,
            *chain.from_iterable(feature.leader_tasks for feature in features),
        ),
        step_down=membership.step_down,
        peering=peering,
        geo=geo,
        node_startup=startup,
        mount_services=files,
        admin=admin,
        tracing=resources.tracing,
        features=features,
        audit=file_services.audit,
        replica=replica,
    )


def _monitors(log_space: LogSpace, maintenance: _MaintenanceServices, geo: GeoServices) -> list[Feature]:
    conflicts, migration = ConflictMonitor(geo.conflicts), MigrationMonitor(maintenance.migrator)
    defragmentation = DefragmentationMonitor(maintenance.defragmenter)
    return [
        Feature(monitoring=MonitoringSource(conflicts.symptoms), tasks=(conflicts.run,)),
        Feature(monitoring=MonitoringSource(readings=log_space.readings), early_tasks=(log_space.run,)),
        Feature(monitoring=MonitoringSource(migration.symptoms, migration.readings, migration.rows)),
        Feature(monitoring=MonitoringSource(readings=defragmentation.readings, rows=defragmentation.rows)),
    ]


def _configured(startup: NodeStartup, membership: Membership, mover: Rebalancer, command: Command, _: Outcome) -> None:
    """Act on the nodes and bricks that the root group has passed on."""
    if type(command.operation) is SyncGroup:
        startup.attach()
        membership.wake()
        mover.balance()


def _features(  # noqa: PLR0913, PLR0917 - connects the services
    resources: NodeResources,
    file_services: _FileServices,
    maintenance: _MaintenanceServices,
    views: ReadViews,
    files: MountServices,
    admin: AdminServices,
    replica: ReplicaService,
) -> list[Feature]:
    node = resources.identity.node
    groups = Groups(
        node, file_services.metadata, replica, partial(dial_replica, resources.data_dir.path, node, resources.peering)
    )
    survey = Survey(file_services.metadata, groups, resources.peering.is_connected)
    scheduler = Scheduler(
        file_services.metadata, resources.part, SystemClock(), partial(run_job, resources.data_dir.path.absolute())
    )
    context = FeatureContext(
        data_dir=resources.data_dir,
        locations=resources.locations,
        options=resources.options,
        peering=resources.peering,
        consensus=resources.consensus,
        metadata=file_services.metadata,
        segments=file_services.segments,
        views=views,
        garbage=maintenance.garbage,
        compactor=maintenance.compactor,
        files=files,
        admin=admin,
        scheduler=scheduler,
        buckets=file_services.buckets,
        key=resources.key,
        audit=file_services.audit,
        groups=groups,
        survey=survey,
        clock=GuardedClock(file_services.metadata, SystemClock(), BootClock()),
        quotas=QuotaMonitor(file_services.metadata, views),
        paths=PartitionPaths(file_services.metadata, views),
    )
    return _connect_features(resources, file_services, context)


def _connect_features(resources: NodeResources, file_services: _FileServices, context: FeatureContext) -> list[Feature]:
    admin = context.admin
    bricks = bricks_wiring.connect(admin, context.peering.others.run_on_node)
    common = (node_status.connect(admin), bricks, cluster_wiring.connect(admin.cluster))
    if resources.identity.group:
        return [
            *map(_in_group, (*common, schedules.connect(context))),
            *(wiring.connect(context) for wiring in (replicas, group_data, quotas, retention, expiry)),
            *recovery.connect(context, None)[1:],
            *(
                operations.connect(context),
                trash.connect_group(context),
                copies.connect(context, resources.bucket_guard),
            ),
            bucket_wiring.connect(context, file_services.traffic),
        ]
    controller = Controller(file_services.metadata, resources.consensus, context.groups, context.survey)
    wirings = (replicas, snapshot_wiring, backup, drills, upgrade_wiring, quotas, directory_paths)
    features = [
        *common,
        *(wiring.connect(context) for wiring in wirings),
        *recovery.connect(context, resources.ownership),
        copies.connect(context, resources.bucket_guard),
        *partitions.connect(context, controller),
        users.connect(context),  # after the partitions, whose routing of quota commands it uses
        backup.connect_suspended(context),
        *(wiring.connect(context) for wiring in (alerts, cve, keys, anomalies, slo, expiry)),
        balance.connect(context, controller),
        *(wiring.connect(context) for wiring in (catalog, retention, regions)),
        audit_log := audit_wiring.connect(context),
        posture.connect(context, audit_log),
        bucket_wiring.connect(context, file_services.traffic),
        schedules.connect(context),
    ]
    features += trash.connect(context, tuple(features)), tiers.connect(context, features)
    return compliance.connect(context, features, resources.ownership)


def _in_group(feature: Feature) -> Feature:
    """Limit a feature to the commands that a group other than the root group serves."""
    return attrs.evolve(
        feature, commands=[command for command in feature.commands if command.definition.name in _GROUP_COMMANDS]
    )


def _cluster(
    resources: NodeResources,
    file_services: _FileServices,
    maintenance: _MaintenanceServices,
    snapshots: ReadViews,
    membership: Membership,
    geo: GeoServices,
) -> ClusterServices:
    consensus, peering, metadata = resources.consensus, resources.peering, file_services.metadata
    cluster = Cluster(
        resources.identity,
        metadata,
        SystemClock(),
        peering,
        resources.options.choices,
        lambda: resources.identity.version,
        file_services.buckets,
        lambda: resources.identity.key,
    )
    nodes = NodeOperations(
        consensus,
        peering,
        metadata,
        resources.bricks,
        snapshots,
        maintenance.healer.bad_shards,
        membership,
        maintenance.mover.wake,
        peering.others.redial,
    )
    rotating = CaRotator(consensus, metadata, peering, peering.others.request, geo.gossip.unaware)
    return ClusterServices(
        group=consensus,
        cluster=cluster,
        nodes=nodes,
        read_levels=ReadLevelOperations(metadata),
        ca_rotator=rotating,
        to_leader=peering,
        regions=geo.at_commands,
        branches=geo.branches,
    )


def _register_callbacks(  # noqa: PLR0913, PLR0917 - connects the services
    resources: NodeResources,
    file_services: _FileServices,
    maintenance: _MaintenanceServices,
    admin: AdminServices,
    geo: GeoServices,
    features: Sequence[Feature],
    replica: ReplicaService,
) -> NodeStartup:
    """Register the callbacks between services and return the startup sequence."""
    consensus, peering, bricks, metadata = (
        resources.consensus,
        resources.peering,
        resources.bricks,
        file_services.metadata,
    )
    cluster_services = admin.cluster

    async def announce() -> None:
        if peering.settings is not None:
            await cluster_services.cluster.announce(peering.settings)

    def set_local_domain() -> None:
        if peering.settings is not None:
            bricks.set_location(resources.identity.node, peering.settings.labels.domain(peering.settings.name))

    startup = NodeStartup(
        metadata,
        resources.locations,
        bricks,
        resources.local_bricks,
        file_services.mounts,
        file_services.space,
        announce,
        file_services.buckets,
    )

    async def on_cluster_entry() -> None:
        bricks.spread_over(resources.options.cluster_level)
        set_local_domain()
        await startup.enter_cluster()
        await startup.assign_domains()

    peering.bind(
        LocalServices(
            consensus=consensus,
            metadata=metadata,
            reaper=file_services.reaper,
            orphans=file_services.orphans,
            damage=maintenance.damage,
            find_brick=partial(_own_brick, resources.locations, bricks),
            join=cluster_services.cluster.join,
            join_region=geo.regions.admit,
            region_services=geo.services,
            admin=geo.closing.wrap_handler(_peer_handler(cluster_services, features)),
            begun=on_cluster_entry,
            tracing=resources.tracing,
            prepare_version=admin.upgrade.prepare,
            metadata_free=lambda: file_services.space.cached_space().metadata_free,
            mount_server=peering.mount_server,
            has_started=file_services.mounts.loaded.is_set,
            forks=geo.forks,
            logins=file_services.audit.logins,
            replica=replica,
        )
    )
    set_local_domain()
    _follow_log(resources, file_services, admin, geo, startup)
    file_services.mounts.problems = admin.status_service.problems
    return startup


def _follow_log(
    resources: NodeResources, file_services: _FileServices, admin: AdminServices, geo: GeoServices, startup: NodeStartup
) -> None:
    """Subscribe the services to applied commands, and attach the bricks."""
    consensus, peering, bricks = resources.consensus, resources.peering, resources.bricks
    roster = BrickRoster(
        resources.identity.node, file_services.metadata.state, bricks, peering.open_brick, file_services.buckets
    )

    def authority_changed() -> None:
        admin.cluster.ca_rotator.changed()
        peering.authority_changed()

    def regions_changed() -> None:
        peering.regions_changed()
        geo.changed()

    changed = (peering.nodes_changed, authority_changed, regions_changed)
    dispatcher = ApplyEventDispatcher(
        file_services.mounts, file_services.orphans, roster, *changed, file_services.reaper.withdraw
    )
    consensus.on_applied += (
        dispatcher.applied,
        *geo.on_applied,
        admin.cluster.cluster.lives.applied,
        admin.upgrade.applied,
    )
    consensus.on_replaced.extend((dispatcher.replaced, admin.upgrade.replaced))
    startup.attach()
    roster.call()


def _peer_handler(services: ClusterServices, features: Sequence[Feature]) -> Callable[[str, bytes], Awaitable[bytes]]:
    """Return the handler of the admin commands that other nodes send to this one."""
    forwarded = served_for_peers(services, (command for feature in features for command in feature.commands))
    return with_commands((command for feature in features for command in feature.peer_commands), forwarded)


def _own_brick(locations: BrickLocations, bricks: Bricks, number: BrickId) -> Brick | None:
    """Return a local brick for a peer to use, or None if it is not local or not available."""
    return bricks.find(number) if any(location.id == number for location in locations.identity.bricks) else None


def _registry(locations: BrickLocations, file_services: _FileServices) -> BrickRegistry:
    volume = locations.identity.volume
    return BrickRegistry(
        file_services.metadata,
        file_services.segments,
        locations,
        lambda id_: open_brick(locations.path(id_), volume, id_),
        file_services.buckets,
        NewPrefixes(volume),
    )


def _status_service(
    resources: NodeResources,
    file_services: _FileServices,
    maintenance: _MaintenanceServices,
    registry: BrickRegistry,
    protection_operations: ProtectionOperations,
) -> StatusService:
    return StatusService(
        facts=_facts(resources, file_services.log_space),
        consensus=resources.consensus,
        metadata=file_services.metadata,
        segments=file_services.segments,
        space=file_services.space,
        mounts=file_services.mounts,
        orphans=file_services.orphans,
        reaper=file_services.reaper,
        garbage=maintenance.garbage,
        compactor=maintenance.compactor,
        store=resources.opened.store,
        register=registry,
        protection_operations=protection_operations,
        healer=maintenance.healer,
        is_connected=resources.peering.is_connected,
        call_leader=resources.peering.request,
        migration=MigrationMonitor(maintenance.migrator).progress,
        defragmentation=maintenance.defragmenter.statistics,
    )


def _admin_services(
    resources: NodeResources,
    file_services: _FileServices,
    maintenance: _MaintenanceServices,
    snapshots: ReadViews,
    cluster: ClusterServices,
    sources: MonitoringSources,
) -> AdminServices:
    data_dir, identity, locations = resources.data_dir, resources.identity, resources.locations
    metadata, segments, consensus = file_services.metadata, file_services.segments, resources.consensus
    throttle, healer, mover = maintenance.throttle, maintenance.healer, maintenance.mover
    scrubber, store = maintenance.scrubber, resources.opened.store
    snapshot = partial(open_snapshot, data_dir.store)
    registry = _registry(locations, file_services)
    rate = partial(eta.rate, throttle, healer)
    protection_operations = ProtectionOperations(registry, maintenance.converter, snapshots, identity.protection, rate)
    status_service = _status_service(resources, file_services, maintenance, registry, protection_operations)
    history, upgrade = History(), Upgrade(metadata, locations, resources.peering.others, file_services.mounts)
    own = partial(every_symptom, status_service, history, scrubber, cluster.ca_rotator, cluster.regions.lag)
    symptoms = (own, upgrade.symptoms, partial(_mount_symptoms, file_services), sources.symptoms)
    health = _health(resources, symptoms)
    return AdminServices(
        status_service=status_service,
        fsck=Fsck(consensus, metadata, segments, maintenance.garbage, store, snapshot, maintenance.mirroring.verify),
        bricks=BrickOperations(registry, mover, snapshots, rate, lambda: resources.opened.wal.counting, measure_space),
        brick_replacer=BrickReplacer(registry, mover, healer, snapshots, measure_space, rate),
        questions=PlacementReports(registry, healer, snapshots, rate, cluster.nodes.spare_voters),
        protection_operations=protection_operations,
        scrubber=scrubber,
        healer=healer,
        mover=mover,
        throttle=throttle,
        cluster=cluster,
        metrics_collector=MetricsCollector(
            status_service=status_service,
            scrubber=scrubber,
            throttle=throttle,
            is_connected=resources.peering.is_connected,
            health=health,
            tracing=resources.tracing,
            regions=cluster.regions.lag.shown,
            others=sources.readings,
        ),
        health=health,
        overview=Overview(
            status_service=status_service,
            health=health,
            nodes=cluster.nodes,
            scrubber=scrubber,
            mover=mover,
            throttle=throttle,
            clock=SystemClock(),
            regions=cluster.regions.lag.shown,
            history=history,
            protection_rows=sources.rows,
            alerts=lambda: sources.alerts().alerts,
            budgets=sources.budgets,
        ),
        logins=Logins(trio.current_time),
        upgrade=upgrade,
        users=Users(metadata, SystemClock()),
        rejections=Rejections(),
    )


def _health(resources: NodeResources, sources: Sequence[Callable[[], Iterable[Symptom]]]) -> Health:
    return Health(
        lambda: chain.from_iterable(find() for find in sources),
        mute_file(resources.data_dir.path),
        SystemClock(),
        is_costly=lambda: resources.peering.node_count > VOTERS_MAX,
    )


def _mount_symptoms(file_services: _FileServices) -> Iterable[Symptom]:
    state, unstored = file_services.metadata.state, file_services.mounts.measures.with_unstored_incidents()
    return chain(lock_symptoms(state), lost_and_found_symptoms(state, unstored))


def _facts(resources: NodeResources, log_space: LogSpace) -> NodeFacts:
    return NodeFacts(
        identity=resources.identity,
        version=program_version(),
        pid=os.getpid(),
        started=trio.current_time(),
        wal_bytes=resources.data_dir.wal_bytes,
        mirrors=resources.opened.mirrors.count,
        metadata_symptoms=lambda: (
            *log_space.symptoms(),
            *lost_mirror_symptoms(resources.opened.mirrors.problems),
            *resources.peering.symptoms(),
        ),
        level=resources.options.policy.level,
        unmet=resources.options.unmet(resources.identity.protection),
    )
