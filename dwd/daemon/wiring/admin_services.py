"""Wiring of the services behind the admin commands, health and metrics."""

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain

import trio

from dwd.cluster.ca_rotation import CaRotator
from dwd.cluster.cluster import Cluster
from dwd.cluster.membership import Membership
from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.users import Users
from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.daemon.dormancy import Dormancy
from dwd.daemon.operator_files import mute_file
from dwd.daemon.recovery.fsck_files import FsckFiles
from dwd.daemon.wiring.file_services import FileServices
from dwd.daemon.wiring.geo import GeoServices
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.maintenance import MaintenanceServices
from dwd.daemon.wiring.resources import NodeResources
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.health import Health
from dwd.monitoring.health_scan import every_symptom
from dwd.monitoring.history import History
from dwd.monitoring.local_journals import journal_symptoms
from dwd.monitoring.locks import lock_symptoms
from dwd.monitoring.lost_and_found import lost_and_found_symptoms
from dwd.monitoring.migration import MigrationMonitor
from dwd.monitoring.mount_restarts import restart_symptoms
from dwd.monitoring.native_reads import relay_symptoms
from dwd.monitoring.overview import Overview
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.sources import MonitoringSources
from dwd.monitoring.status import NodeFacts, StatusService
from dwd.monitoring.symptoms import lost_mirror_symptoms
from dwd.operations.upgrade.finalize import Upgrade
from dwd.servers.admin.services import AdminServices, ClusterServices
from dwd.servers.web.logins import Logins
from dwd.storage.bricks.io.directory import open_brick
from dwd.storage.bricks.io.free_space import measure_space
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.bricks.io.new_prefix import NewPrefixes
from dwd.storage.maintenance import eta
from dwd.storage.maintenance.brick_operations import BrickOperations
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.brick_replacement import BrickReplacer
from dwd.storage.maintenance.fsck import Fsck
from dwd.storage.maintenance.log_space import LogSpace
from dwd.storage.maintenance.placement_reports import PlacementReports
from dwd.storage.maintenance.protection import ProtectionOperations
from dwd.storage.maintenance.read_levels import ReadLevelOperations
from dwd.storage.metadata.read_views import ReadViews
from dwd.system.host.version import program_version
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.health import Symptom


def build_cluster(
    resources: NodeResources,
    hooks: Hooks,
    file_services: FileServices,
    maintenance: MaintenanceServices,
    views: ReadViews,
    membership: Membership,
    geo: GeoServices,
) -> ClusterServices:
    """Construct the services that manage nodes, certificates and regions."""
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
        views,
        maintenance.healer.bad_shards,
        membership,
        maintenance.rebalancer.wake,
        peering.others.redial,
        hooks.other_groups,
    )
    ca_rotator = CaRotator(consensus, metadata, peering, peering.others.request, geo.gossip.unaware)
    return ClusterServices(
        group=consensus,
        cluster=cluster,
        nodes=nodes,
        read_levels=ReadLevelOperations(metadata),
        ca_rotator=ca_rotator,
        to_leader=peering,
        regions=geo.at_commands,
        branches=geo.branches,
    )


def build_admin(
    resources: NodeResources,
    hooks: Hooks,
    file_services: FileServices,
    maintenance: MaintenanceServices,
    views: ReadViews,
    cluster: ClusterServices,
    users: Users,
    dormancy: Dormancy,
) -> AdminServices:
    """Construct the services without starting them."""
    sources = MonitoringSources(hooks.monitoring)
    data_dir, identity, locations = resources.data_dir, resources.identity, resources.locations
    metadata, segments, consensus = file_services.metadata, file_services.segments, resources.consensus
    throttle, healer, rebalancer = maintenance.throttle, maintenance.healer, maintenance.rebalancer
    scrubber, store = maintenance.scrubber, resources.opened.store
    fsck_files = FsckFiles(data_dir.store, identity.volume)
    registry = _registry(locations, hooks, file_services)
    rate = partial(eta.rate, throttle, healer)
    protection_operations = ProtectionOperations(registry, maintenance.converter, views, identity.protection, rate)
    status_service = _status_service(resources, file_services, maintenance, registry, protection_operations)
    hooks.problems.fill(status_service.problems)
    history, upgrade = History(), Upgrade(metadata, locations, resources.peering.others, file_services.mounts)
    own = partial(every_symptom, status_service, history, scrubber, cluster.ca_rotator, cluster.regions.lag)
    symptoms = (own, upgrade.symptoms, partial(_mount_symptoms, file_services), sources.symptoms)
    health = _health(resources, symptoms)
    return AdminServices(
        status_service=status_service,
        fsck=Fsck(
            consensus,
            metadata,
            segments,
            maintenance.garbage,
            store,
            fsck_files,
            maintenance.mirroring.verify,
            SystemClock(),
        ),
        bricks=BrickOperations(registry, rebalancer, views, rate, lambda: resources.opened.wal.counting, measure_space),
        brick_replacer=BrickReplacer(registry, rebalancer, healer, views, measure_space, rate),
        placement_reports=PlacementReports(registry, healer, views, rate, cluster.nodes.spare_voters),
        protection_operations=protection_operations,
        scrubber=scrubber,
        healer=healer,
        budget_setting=maintenance.budget_setting,
        rebalancer=rebalancer,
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
            extend=hooks.extend_readings,
        ),
        health=health,
        overview=Overview(
            status_service=status_service,
            health=health,
            nodes=cluster.nodes,
            scrubber=scrubber,
            rebalancer=rebalancer,
            throttle=throttle,
            clock=SystemClock(),
            regions=cluster.regions.lag.shown,
            history=history,
            protection_rows=sources.rows,
            alerts=lambda: sources.alerts().alerts,
            budgets=sources.budgets,
            security=hooks.security_overview,
            extend=hooks.extend_overview,
        ),
        logins=Logins(trio.current_time),
        upgrade=upgrade,
        users=users,
        rejections=Rejections(),
        wake=dormancy.wake,
    )


def _registry(locations: BrickLocations, hooks: Hooks, file_services: FileServices) -> BrickRegistry:
    volume = locations.identity.volume
    return BrickRegistry(
        file_services.metadata,
        file_services.segments,
        locations,
        lambda id_: open_brick(locations.path(id_), volume, id_),
        file_services.buckets,
        NewPrefixes(volume),
        other_groups=hooks.other_groups,
    )


def _status_service(
    resources: NodeResources,
    file_services: FileServices,
    maintenance: MaintenanceServices,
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


def _health(resources: NodeResources, sources: Sequence[Callable[[], Iterable[Symptom]]]) -> Health:
    return Health(
        lambda: chain.from_iterable(find() for find in sources),
        mute_file(resources.data_dir.path),
        SystemClock(),
        is_costly=lambda: resources.peering.node_count > VOTERS_MAX,
    )


def _mount_symptoms(file_services: FileServices) -> Iterable[Symptom]:
    state, unstored = file_services.metadata.state, file_services.mounts.measures.with_unstored_incidents()
    restarts = restart_symptoms(file_services.mounts.measures.counters())
    relays = relay_symptoms(file_services.mounts.measures.counters())
    journals = journal_symptoms(file_services.mounts.measures.counters())
    return chain(lock_symptoms(state), restarts, relays, journals, lost_and_found_symptoms(state, unstored))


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
            # A cluster does not replace the mirrors that its first node had, because the other nodes are the copies.
            *lost_mirror_symptoms(resources.opened.mirrors.problems if resources.consensus.alone else ()),
            *resources.peering.symptoms(),
        ),
        level=resources.options.policy.level,
        unmet=resources.options.unmet(resources.identity.protection),
    )
