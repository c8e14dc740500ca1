"""Wiring of a node's services.

Drivers are connected to services only here and in dwd.daemon.node, dwd.daemon.startup and dwd.daemon.peer_wiring.
"""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain

import attrs
import trio

from dwd.audit.trail import AuditTrail
from dwd.bricks.bricks import Bricks
from dwd.bricks.buckets import Buckets
from dwd.bricks.ejector import Ejector
from dwd.bricks.io.bucket import BucketOpener
from dwd.bricks.io.bucket_traffic import BucketTraffic
from dwd.bricks.io.directory import BrickDirectory, open_brick
from dwd.bricks.io.free_space import room_of
from dwd.bricks.io.locations import BrickLocations
from dwd.bricks.io.new_prefix import NewPrefixes
from dwd.bricks.roster import BrickRoster
from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.cluster import Cluster
from dwd.cluster.membership import Membership
from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.offline_sessions import OfflineSessions
from dwd.cluster.users import Users
from dwd.codec.encryption import SecretKey
from dwd.codec.segment_frames import FrameCodec
from dwd.codec.volume_identity import VolumeIdentity
from dwd.consensus.consensus import Consensus
from dwd.consensus.role import NodeRole
from dwd.daemon import (
    alert_wiring,
    anomaly_wiring,
    audit_wiring,
    backup_wiring,
    balance_wiring,
    bucket_wiring,
    catalog_wiring,
    compliance_wiring,
    cve_wiring,
    drill_wiring,
    group_data_wiring,
    key_wiring,
    operations_wiring,
    partition_wiring,
    posture_wiring,
    quota_wiring,
    recovery_wiring,
    replica_wiring,
    retention_wiring,
    slo_wiring,
    snapshot_wiring,
    upgrade_wiring,
    user_wiring,
)
from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.geo_wiring import GeoServices, connect_regions
from dwd.daemon.group_host import dial_replica
from dwd.daemon.operator_files import budget_file, mute_file
from dwd.daemon.ownership import Ownership
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.peering import Peering
from dwd.daemon.startup import NodeStartup
from dwd.files.api import FileApi
from dwd.files.apply_events import ApplyEventDispatcher
from dwd.files.mount_metrics import MountMetricsAggregator
from dwd.files.mounts import Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.reader import FileReader
from dwd.files.reaper import Reaper
from dwd.files.space import SpaceTracker
from dwd.files.writer import EarlyAckHooks, FileWriter
from dwd.gateways.admin.cluster import ClusterServices
from dwd.gateways.admin.handlers import AdminServices, served, served_to_nodes
from dwd.gateways.admin.schedules import served_schedules
from dwd.gateways.admin.server import BoundAdminCommand, with_commands
from dwd.gateways.mount.services import MountServices
from dwd.gateways.web.logins import Logins
from dwd.geo.conflicts.monitor import ConflictMonitor
from dwd.geo.io.sealed_branches import SealedBranches
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.host.data_dir import DataDirectory
from dwd.host.version import program_version
from dwd.host.wall_clock import FileClock, SystemClock
from dwd.maintenance import eta
from dwd.maintenance.brick_operations import BrickOperations
from dwd.maintenance.brick_registry import BrickRegistry
from dwd.maintenance.brick_replacement import BrickReplacer
from dwd.maintenance.bucket_migration import BucketMigrator
from dwd.maintenance.compaction import Compactor
from dwd.maintenance.conversion import Converter
from dwd.maintenance.convert_mixed import MixedSegmentConverter
from dwd.maintenance.damage_reports import DamageReports
from dwd.maintenance.defragmentation import Defragmenter
from dwd.maintenance.fsck import Fsck
from dwd.maintenance.gc import GarbageCollector
from dwd.maintenance.healing import Healer
from dwd.maintenance.mirroring import MirrorMaintainer
from dwd.maintenance.placement_reports import PlacementReports
from dwd.maintenance.protection import ProtectionOperations
from dwd.maintenance.read_levels import ReadLevelOperations
from dwd.maintenance.rebalance import Rebalancer
from dwd.maintenance.scrub import DAY_S, Scrubber
from dwd.maintenance.segment_locks import SegmentLocks
from dwd.maintenance.shard_migration import ShardMigrator
from dwd.maintenance.throttle import BackgroundThrottle
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_consistency import ReadConsistency
from dwd.metadata.read_views import ReadViews
from dwd.metastore.keyring import key_of
from dwd.metastore.loader import OpenMetadata
from dwd.metastore.sqlite_snapshot import open_snapshot
from dwd.model.cluster import Area
from dwd.model.ids import BrickId, NodeId, SegmentId
from dwd.model.region import LagTarget
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.defragmentation import DefragmentationMonitor
from dwd.monitoring.health import Health
from dwd.monitoring.health_scan import every_symptom
from dwd.monitoring.history import History
from dwd.monitoring.locks import lock_symptoms
from dwd.monitoring.migration import MigrationMonitor
from dwd.monitoring.overview import Overview
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.sources import MonitoringSource, MonitoringSources
from dwd.monitoring.status import NodeFacts, StatusService
from dwd.monitoring.symptoms import lost_mirror_symptoms
from dwd.net.unix_listener import peer_of
from dwd.partitions.controller import Controller
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.partitions.replica import ReplicaService
from dwd.partitions.survey import Survey
from dwd.ports import Brick
from dwd.runtime.tracing import Tracing
from dwd.scheduler.io.job_process import run_job
from dwd.scheduler.scheduler import Scheduler
from dwd.segments.segments import Segments
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import SyncGroup
from dwd.statemachine.schema.state import State
from dwd.upgrade.finalize import Upgrade

_CATCH_UP_S = 0.05  # delay before a follower retries a read for which its state may be stale


@attrs.frozen
class NodeResources:
    """The open resources and settings on which the services are built."""

    folder: DataDirectory
    places: BrickLocations
    here: Mapping[BrickId, BrickDirectory]  # open bricks
    bricks: Bricks
    opened: OpenMetadata
    options: ServeOptions
    peering: Peering
    consensus: Consensus
    measure_s: float  # how often a mount reports its metrics
    tracing: Tracing
    lag_target: LagTarget
    lead_in: Area
    ownership: Ownership | None = None  # if the log is in PostgreSQL

    @property
    def identity(self) -> VolumeIdentity:
        """The identity of the volume and this node."""
        return self.places.identity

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
    abroad: GeoServices
    beginning: NodeStartup
    mount_services: MountServices
    answering: AdminServices
    tracing: Tracing
    features: Sequence[Feature]
    audit: AuditTrail
    replica: ReplicaService

    async def run(self) -> None:
        """Run all background tasks. The first failure cancels the rest."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run_for_fsck)
            for service in (self.mirroring, self.space, self.answering.health, self.answering.overview, self.abroad):
                nursery.start_soon(service.run)
            nursery.start_soon(self.consensus.standing.while_leading, self._lead)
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
            nursery.start_soon(self.answering.upgrade.run)
            if not self.mounts.loaded.is_set():
                nursery.start_soon(partial(self.beginning.perform, in_cluster=True))

    def commands(self, stop: Callable[[], None]) -> list[BoundAdminCommand]:
        """Return the handlers of all admin commands. `stop` shuts the daemon down."""
        commands = [*served(self.answering, stop), *(one for feature in self.features for one in feature.commands)]
        for wrap in (feature.wrap for feature in self.features if feature.wrap is not None):
            commands = list(map(wrap, commands))
        return commands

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
        self.answering.mover.balance()  # resume an interrupted rebalance
        async with trio.open_nursery() as nursery:
            for service in self.leading:
                nursery.start_soon(service)


@attrs.frozen
class _FileServices:
    """The services that handle mount requests."""

    metadata: Metadata
    segments: Segments
    space: SpaceTracker
    away: OfflineSessions
    reaper: Reaper
    orphans: OrphanTracker
    mounts: Mounts
    tracing: Tracing
    buckets: Buckets
    traffic: BucketTraffic
    audit: AuditTrail

    def mount_services(self, consensus: Consensus, abroad: GeoServices) -> MountServices:
        """Return the services used by a mount connection."""
        metadata, space = self.metadata, self.space
        reader = FileReader(metadata.state, self.segments, lambda: 0.0 if consensus.alone else _CATCH_UP_S)
        eventually = EarlyAckHooks(abroad.levels.is_eventual, self.mounts.tell_logged)
        writer = FileWriter(metadata, self.segments, space, self.mounts.recalling, eventually)
        freshness = ReadConsistency(metadata.state, consensus.reads, consensus.standing)
        files = FileApi(metadata, writer, space, self.mounts.recalling, abroad.forwarding, abroad.levels)
        others = (metadata, self.mounts, self.orphans, reader, files, space, freshness, lambda s: peer_of(s).pid)
        return MountServices(*others, self.tracing, abroad.strong, abroad.recent)


def _owns(state: State, group: int, segment: SegmentId) -> bool:
    """Return whether a group may remove a segment's shards. A new replica's empty state looks like the root group's."""
    return state.partitions.group.id == group and state.partitions.owns_segment(segment)


def _is_replica(ground: NodeResources, node: NodeId) -> bool:
    return not ground.identity.group or node in ground.consensus.members.members


def _placement(state: State, group: int) -> frozenset[NodeId] | None:
    return frozenset(state.partitions.group.replicas) if group else None


def _serving(ground: NodeResources, state: State) -> _FileServices:
    identity, bricks, consensus, tracing = ground.identity, ground.bricks, ground.consensus, ground.tracing
    metadata = Metadata(consensus, state, FileClock())
    segments = Segments(identity.volume, bricks, identity.protection, FrameCodec(ground.key, identity.compresses))
    segments.restrict_to(partial(_owns, state, identity.group))
    space = SpaceTracker(bricks, identity.protection, state, ground.folder.space, lambda: consensus.pending_bytes)
    orphans = OrphanTracker(metadata, ground.peering.let_go)
    measures = MountMetricsAggregator(SystemClock(), ground.measure_s)
    mounts = Mounts(identity.volume, metadata, orphans, space, measures, ground.part)
    mounts.tracing = tracing.wanted
    away = OfflineSessions(identity.node, metadata, consensus.standing.silence_s, partial(_is_replica, ground))
    traffic = BucketTraffic()
    buckets = Buckets(metadata, BucketOpener(identity.volume, traffic))
    reaper = Reaper(metadata, away.holding)
    audit = AuditTrail(metadata, SystemClock())
    return _FileServices(metadata, segments, space, away, reaper, orphans, mounts, tracing, buckets, traffic, audit)


@attrs.frozen
class _MaintenanceServices:
    """The background maintenance services, which share one I/O budget."""

    pacer: BackgroundThrottle
    repacker: Compactor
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
    def of_the_leader(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """Tasks that run only on the leader."""
        services = (self.garbage, self.repacker, self.healer, self.mover, self.scrubber, self.converter)
        return [service.run for service in (*services, self.migrator, self.defragmenter)]


def _background(ground: NodeResources, serving: _FileServices) -> _MaintenanceServices:
    metadata, segments, budget = serving.metadata, serving.segments, budget_file(ground.folder.path)
    pacer = BackgroundThrottle(
        budget.read(), lambda: segments.counters.bytes_read + segments.counters.bytes_written, budget.write
    )
    claims = SegmentLocks()
    rehousing = ShardMigrator(metadata, segments, claims, pacer)
    repacker = Compactor(metadata, segments)
    healer = Healer(metadata, segments, rehousing, repacker)
    damage = DamageReports(metadata.state, ground.part.leads, healer.damaged, ground.peering.tell_damage)
    segments.on_damage = damage.damaged
    refitter = MixedSegmentConverter(metadata, segments, repacker, pacer)
    period_s = ground.options.policy.scrub_days * DAY_S
    scrubber = Scrubber(metadata, segments, refitter, pacer, SystemClock(), period_s=period_s)
    scrubber.bucket_period_s = ground.options.bucket_scrub_days * DAY_S
    mirroring = MirrorMaintainer(ground.consensus, metadata.state, ground.opened.mirrors)
    scrubber.at_the_end.append(mirroring.scrub)
    migrator = BucketMigrator(metadata, segments, claims, repacker, pacer)
    garbage = GarbageCollector(metadata, segments, serving.space, claims, ground.part)
    defragmenter = Defragmenter(metadata, repacker, pacer, serving.space, garbage.holds, segments.protection)
    ground.consensus.on_applied.append(defragmenter.applied)
    return _MaintenanceServices(
        pacer=pacer,
        repacker=repacker,
        healer=healer,
        damage=damage,
        mover=Rebalancer(metadata, segments, rehousing, migrator=migrator),
        migrator=migrator,
        scrubber=scrubber,
        garbage=garbage,
        defragmenter=defragmenter,
        converter=Converter(metadata, segments, repacker, pacer, partial(open_snapshot, ground.folder.store)),
        ejector=Ejector(metadata, ground.bricks, ground.identity.protection),
        mirroring=mirroring,
    )


def connect(ground: NodeResources, state: State) -> Node:
    """Construct and connect all services of a node without starting them."""
    consensus, peering = ground.consensus, ground.peering
    serving = _serving(ground, state)
    work = _background(ground, serving)
    snapshots = ReadViews(consensus, partial(open_snapshot, ground.folder.store))
    placement = partial(_placement, state, ground.identity.group)
    membership = Membership(
        consensus, peering, serving.metadata, serving.mounts.share, ground.lead_in, placement=placement
    )
    branches = SealedBranches(ground.folder.path, ground.key) if ground.key else UnshippedStore(ground.folder.path)
    abroad = connect_regions(
        *(ground.identity, consensus, peering, serving.metadata, serving.segments, serving.space, serving.mounts),
        *(
            snapshots,
            branches,
            partial(open_snapshot, ground.folder.store),
            ground.lag_target,
        ),
    )
    led = _cluster(ground, serving, work, snapshots, membership, abroad)
    sources, files = MonitoringSources(), serving.mount_services(consensus, abroad)
    answering = _answering(ground, serving, work, snapshots, led, sources)
    conflicts = ConflictMonitor(abroad.conflicts)
    replica = replica_wiring.service(consensus, files, answering, membership)
    features = _features(ground, serving, work, snapshots, files, answering, replica)
    features.append(Feature(monitoring=MonitoringSource(conflicts.symptoms), tasks=(conflicts.run,)))
    migration = MigrationMonitor(work.migrator)
    features.append(Feature(monitoring=MonitoringSource(migration.symptoms, migration.readings, migration.rows)))
    defragmentation = DefragmentationMonitor(work.defragmenter)
    features.append(Feature(monitoring=MonitoringSource(readings=defragmentation.readings, rows=defragmentation.rows)))
    sources.sources.extend(feature.monitoring for feature in features)
    beginning = _join_up(ground, serving, work, answering, abroad, features, replica)
    if ground.identity.group:
        consensus.on_applied.append(partial(_configured, beginning, membership, work.mover))
        consensus.on_replaced.append(beginning.attach)
    serving.mounts.problems = answering.administration.problems
    return Node(
        identity=ground.identity,
        consensus=consensus,
        bricks=ground.bricks,
        mounts=serving.mounts,
        garbage=work.garbage,
        orphans=serving.orphans,
        damage=work.damage,
        space=serving.space,
        mirroring=work.mirroring,
        leading=(
            partial(abroad.orphans.run, serving.reaper),
            membership.run,
            serving.away.run,
            *(() if ground.identity.group else (led.authority.run, work.ejector.run, *abroad.of_the_leader)),
            *work.of_the_leader,
            *chain.from_iterable(feature.leader_tasks for feature in features),
        ),
        step_down=membership.step_down,
        peering=peering,
        abroad=abroad,
        beginning=beginning,
        mount_services=files,
        answering=answering,
        tracing=ground.tracing,
        features=features,
        audit=serving.audit,
        replica=replica,
    )


def _configured(
    beginning: NodeStartup, membership: Membership, mover: Rebalancer, command: Command, _: Outcome
) -> None:
    """Act on the nodes and bricks that the root group has passed on."""
    if type(command.operation) is SyncGroup:
        beginning.attach()
        membership.wake()
        mover.balance()


def _features(  # noqa: PLR0913, PLR0917 - connects the services
    ground: NodeResources,
    serving: _FileServices,
    work: _MaintenanceServices,
    views: ReadViews,
    files: MountServices,
    admin: AdminServices,
    replica: ReplicaService,
) -> list[Feature]:
    node = ground.identity.node
    groups = Groups(node, serving.metadata, replica, partial(dial_replica, ground.folder.path, node, ground.peering))
    survey = Survey(serving.metadata, groups, ground.peering.is_heard)
    scheduler = Scheduler(serving.metadata, ground.part, SystemClock(), partial(run_job, ground.folder.path.absolute()))
    context = FeatureContext(
        folder=ground.folder,
        places=ground.places,
        options=ground.options,
        peering=ground.peering,
        consensus=ground.consensus,
        metadata=serving.metadata,
        segments=serving.segments,
        views=views,
        garbage=work.garbage,
        compactor=work.repacker,
        files=files,
        admin=admin,
        scheduler=scheduler,
        buckets=serving.buckets,
        key=ground.key,
        audit=serving.audit,
        groups=groups,
        survey=survey,
        paths=PartitionPaths(serving.metadata, views),
    )
    reports = MonitoringSource(scheduler.symptoms, scheduler.readings, scheduler.protection_rows)
    if ground.identity.group:
        return [
            *(wiring.connect(context) for wiring in (replica_wiring, group_data_wiring, quota_wiring)),
            *recovery_wiring.connect(context, None)[1:],
            Feature(monitoring=reports, tasks=(scheduler.run,)),
            operations_wiring.connect(context),
        ]
    controller = Controller(serving.metadata, ground.consensus, groups, survey)
    wirings = (replica_wiring, snapshot_wiring, backup_wiring, drill_wiring, upgrade_wiring, user_wiring, quota_wiring)
    features = [
        *(wiring.connect(context) for wiring in wirings),
        *recovery_wiring.connect(context, ground.ownership),
        *partition_wiring.connect(context, controller),
        alert_wiring.connect(context),
        cve_wiring.connect(context),
        key_wiring.connect(context),
        anomaly_wiring.connect(context),
        slo_wiring.connect(context),
        balance_wiring.connect(context, controller),
        catalog_wiring.connect(context),
        retention_wiring.connect(context),
        audit_log := audit_wiring.connect(context),
        posture_wiring.connect(context, audit_log),
        bucket_wiring.connect(context, serving.traffic),
        Feature(commands=served_schedules(scheduler), monitoring=reports, tasks=(scheduler.run,)),
    ]
    return [*features, compliance_wiring.connect(context, features)]


def _cluster(
    ground: NodeResources,
    serving: _FileServices,
    work: _MaintenanceServices,
    snapshots: ReadViews,
    membership: Membership,
    abroad: GeoServices,
) -> ClusterServices:
    consensus, peering, metadata = ground.consensus, ground.peering, serving.metadata
    cluster = Cluster(
        ground.identity,
        metadata,
        SystemClock(),
        peering,
        ground.options.choices,
        lambda: ground.identity.version,
        serving.buckets,
        lambda: ground.identity.key,
    )
    nodes = NodeOperations(
        consensus, peering, metadata, ground.bricks, snapshots, work.healer.bad_shards, membership, work.mover.wake
    )
    rotating = CaRotator(consensus, metadata, peering, peering.others.ask, abroad.news.unaware)
    of_regions = (abroad.at_verbs, abroad.branches)
    return ClusterServices(consensus, cluster, nodes, ReadLevelOperations(metadata), rotating, peering, *of_regions)


def _join_up(  # noqa: PLR0913, PLR0917 - connects the services
    ground: NodeResources,
    serving: _FileServices,
    work: _MaintenanceServices,
    answering: AdminServices,
    abroad: GeoServices,
    features: Sequence[Feature],
    replica: ReplicaService,
) -> NodeStartup:
    """Register the callbacks between services and return the startup sequence."""
    consensus, peering, bricks, metadata = ground.consensus, ground.peering, ground.bricks, serving.metadata
    led = answering.cluster

    async def announce() -> None:
        if peering.settings is not None:
            await led.cluster.announce(peering.settings)

    def stand() -> None:
        if peering.settings is not None:
            bricks.stand_at(ground.identity.node, peering.settings.labels.domain(peering.settings.name))

    beginning = NodeStartup(
        metadata, ground.places, bricks, ground.here, serving.mounts, serving.space, announce, serving.buckets
    )

    async def begun() -> None:
        bricks.spread_over(ground.options.cluster_level)
        stand()
        await beginning.enter_cluster()
        await beginning.settle_domains()

    for_peers = [command for feature in features for command in feature.peer_commands]
    peering.bind(
        LocalServices(
            consensus=consensus,
            metadata=metadata,
            reaper=serving.reaper,
            orphans=serving.orphans,
            damage=work.damage,
            find_brick=partial(_own_brick, ground.places, bricks),
            join=led.cluster.join,
            join_region=abroad.regions.admit,
            region_services=abroad.services,
            admin=abroad.closing.beside(with_commands(for_peers, served_to_nodes(answering))),
            begun=begun,
            tracing=ground.tracing,
            prepare_version=answering.upgrade.prepare,
            mount_server=peering.mount_server,
            logins=serving.audit.logins,
            replica=replica,
        )
    )
    stand()
    roster = BrickRoster(ground.identity.node, metadata.state, bricks, peering.open_brick, serving.buckets)

    def authority_changed() -> None:
        led.authority.changed()
        peering.authority_changed()

    def regions_changed() -> None:
        peering.regions_changed()
        abroad.changed()

    changed = (peering.nodes_changed, authority_changed, regions_changed)
    watching = ApplyEventDispatcher(serving.mounts, serving.orphans, roster, *changed, serving.reaper.withdraw)
    consensus.on_applied += (watching.applied, *abroad.on_applied, led.cluster.lives.applied, answering.upgrade.applied)
    consensus.on_replaced.extend((watching.replaced, answering.upgrade.replaced))
    beginning.attach()
    roster.call()
    return beginning


def _own_brick(places: BrickLocations, bricks: Bricks, number: BrickId) -> Brick | None:
    """Return a local brick for a peer to use, or None if it is not local or not available."""
    return bricks.find(number) if any(place.id == number for place in places.identity.bricks) else None


def _registry(places: BrickLocations, serving: _FileServices) -> BrickRegistry:
    volume = places.identity.volume
    return BrickRegistry(
        serving.metadata,
        serving.segments,
        places,
        lambda id_: open_brick(places.path(id_), volume, id_),
        serving.buckets,
        NewPrefixes(volume),
    )


def _answering(
    ground: NodeResources,
    serving: _FileServices,
    work: _MaintenanceServices,
    snapshots: ReadViews,
    led: ClusterServices,
    sources: MonitoringSources,
) -> AdminServices:
    folder, identity, places = ground.folder, ground.identity, ground.places
    metadata, segments, pacer, healer, mover = serving.metadata, serving.segments, work.pacer, work.healer, work.mover
    snapshot = partial(open_snapshot, folder.store)
    register = _registry(places, serving)
    rate = partial(eta.rate, pacer, healer)
    protecting = ProtectionOperations(register, work.converter, snapshots, identity.protection, rate)
    administration = StatusService(
        _facts(ground),
        ground.consensus,
        metadata,
        segments,
        serving.space,
        serving.mounts,
        serving.orphans,
        serving.reaper,
        work.garbage,
        work.repacker,
        ground.opened.store,
        register,
        protecting,
        healer,
        MigrationMonitor(work.migrator).progress,
        work.defragmenter.statistics,
    )
    history = History()
    symptoms = partial(every_symptom, administration, history, work.scrubber, led.authority, led.regions.lag)
    upgrade = Upgrade(metadata, places, ground.peering.others, serving.mounts)
    watched = Health(
        lambda: chain(symptoms(), upgrade.symptoms(), lock_symptoms(metadata.state), sources.symptoms()),
        mute_file(folder.path),
        SystemClock(),
    )
    return AdminServices(
        administration,
        Fsck(ground.consensus, metadata, segments, work.garbage, ground.opened.store, snapshot, work.mirroring.verify),
        BrickOperations(register, mover, snapshots, rate, lambda: ground.opened.wal.counting),
        BrickReplacer(register, mover, healer, snapshots, room_of, rate),
        PlacementReports(register, healer, snapshots, rate, led.nodes.spare_voters),
        protecting,
        work.scrubber,
        healer,
        mover,
        pacer,
        led,
        MetricsCollector(
            *(administration, work.scrubber, pacer, ground.peering.is_heard, watched, ground.tracing),
            *(led.regions.lag.shown, sources.readings),
        ),
        watched,
        Overview(
            *(administration, watched, led.nodes, work.scrubber, mover, pacer, SystemClock()),
            *(led.regions.lag.shown, history, sources.rows, lambda: sources.alerts().alerts, sources.budgets),
        ),
        Logins(trio.current_time),
        upgrade,
        Users(metadata, SystemClock()),
        Rejections(),
    )


def _facts(ground: NodeResources) -> NodeFacts:
    return NodeFacts(
        identity=ground.identity,
        version=program_version(),
        pid=os.getpid(),
        started=trio.current_time(),
        wal_bytes=ground.folder.wal_bytes,
        mirrors=ground.opened.mirrors.count,
        metadata_symptoms=lambda: (*lost_mirror_symptoms(ground.opened.mirrors.problems), *ground.peering.symptoms()),
        level=ground.options.policy.level,
        unmet=ground.options.unmet(ground.identity.protection),
    )
