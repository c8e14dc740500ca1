"""The last step of the wiring, which checks the hooks and then connects a node to its log and its peers."""

import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain

from dwd.daemon.feature import Feature, Task
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.startup import NodeStartup
from dwd.daemon.wiring.file_services import FileServices
from dwd.daemon.wiring.geo import GeoServices
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.maintenance import MaintenanceServices
from dwd.daemon.wiring.node import Node
from dwd.daemon.wiring.resources import NodeResources
from dwd.daemon.wiring.shared import SharedServices
from dwd.geo.conflicts.monitor import ConflictMonitor
from dwd.model.ids import BrickId
from dwd.monitoring.defragmentation import DefragmentationMonitor
from dwd.monitoring.migration import MigrationMonitor
from dwd.monitoring.sources import MonitoringSource
from dwd.ports import Brick, ShardFiles
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.leader_proxy import served_for_peers
from dwd.servers.admin.server import with_commands
from dwd.servers.admin.services import AdminServices, ClusterServices
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.bricks.roster import BrickRoster
from dwd.storage.files.apply_events import ApplyEventDispatcher
from dwd.storage.maintenance.log_space import LogSpace


def assemble(
    resources: NodeResources,
    hooks: Hooks,
    shared: SharedServices,
    trail: AuditTrail,
    features: Sequence[Feature],
    *,
    leader_tasks: Sequence[Task],
    are_groups_current: Callable[[], Awaitable[bool]],
) -> Node:
    """Return the node, which has not started. Raises InvariantViolated if a hook is unfilled."""
    file_services, maintenance, geo, membership = (
        shared.file_services,
        shared.maintenance,
        shared.geo,
        shared.membership,
    )
    features = (*features, geo.fork_feature, *_monitors(file_services.log_space, maintenance, geo))
    hooks.monitoring.fill(lambda: (feature.monitoring for feature in features))
    hooks.check()
    startup = _register_callbacks(resources, shared, trail, features, are_groups_current)
    return Node(
        identity=resources.identity,
        consensus=resources.consensus,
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
            *leader_tasks,
            *maintenance.leader_tasks,
            *chain.from_iterable(feature.leader_tasks for feature in features),
        ),
        step_down=membership.step_down,
        peering=resources.peering,
        geo=geo,
        node_startup=startup,
        mount_services=shared.files,
        admin=shared.admin,
        tracing=resources.tracing,
        features=features,
        audit=trail,
        replica=shared.groups.own,
        dormancy=shared.dormancy,
    )


def _monitors(log_space: LogSpace, maintenance: MaintenanceServices, geo: GeoServices) -> list[Feature]:
    conflicts, migration = ConflictMonitor(geo.conflicts), MigrationMonitor(maintenance.migrator)
    defragmentation = DefragmentationMonitor(maintenance.defragmenter)
    return [
        Feature(
            monitoring=MonitoringSource(readings=maintenance.monitor.readings, rows=maintenance.monitor.rows),
            tasks=(maintenance.scrubber.bricks.run,),
        ),
        Feature(monitoring=MonitoringSource(conflicts.symptoms), tasks=(conflicts.run,)),
        Feature(monitoring=MonitoringSource(readings=log_space.readings), early_tasks=(log_space.run,)),
        Feature(monitoring=MonitoringSource(migration.symptoms, migration.readings, migration.rows)),
        Feature(monitoring=MonitoringSource(readings=defragmentation.readings, rows=defragmentation.rows)),
    ]


def _register_callbacks(
    resources: NodeResources,
    shared: SharedServices,
    trail: AuditTrail,
    features: Sequence[Feature],
    are_groups_current: Callable[[], Awaitable[bool]],
) -> NodeStartup:
    """Register the callbacks between services and return the startup sequence."""
    consensus, peering, bricks = resources.consensus, resources.peering, resources.bricks
    file_services, maintenance, admin, geo = shared.file_services, shared.maintenance, shared.admin, shared.geo
    metadata, cluster_services = file_services.metadata, admin.cluster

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
            sweep=maintenance.garbage.sweeper.heard,
            find_source=bricks.find,
            shard_directories=partial(_shard_directories, resources.locations, bricks),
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
            logins=trail.logins,
            replica=shared.groups.own,
            are_groups_current=are_groups_current,
        )
    )
    set_local_domain()
    _follow_log(resources, file_services, admin, geo, startup)
    return startup


def _follow_log(
    resources: NodeResources, file_services: FileServices, admin: AdminServices, geo: GeoServices, startup: NodeStartup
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
    consensus.on_applied.extend(
        (dispatcher.applied, *geo.on_applied, admin.cluster.cluster.lives.applied, admin.upgrade.applied)
    )
    consensus.on_replaced.extend((dispatcher.replaced, admin.upgrade.replaced))
    startup.attach()
    roster.call()


def _peer_handler(services: ClusterServices, features: Sequence[Feature]) -> Callable[[str, bytes], Awaitable[bytes]]:
    """Return the handler of the admin commands that other nodes send to this one."""
    forwarded = served_for_peers(services, (command for feature in features for command in feature.commands))
    return with_commands((command for feature in features for command in feature.peer_commands), forwarded)


def _shard_directories(locations: BrickLocations, bricks: Bricks) -> dict[BrickId, bytes]:
    found: dict[BrickId, object] = {location.id: bricks.find(location.id) for location in locations.identity.bricks}
    return {
        number: os.fsencode(brick.shards_directory) for number, brick in found.items() if isinstance(brick, ShardFiles)
    }


def _own_brick(locations: BrickLocations, bricks: Bricks, number: BrickId) -> Brick | None:
    """Return a local brick for a peer to use, or None if it is not local or not available."""
    return bricks.find(number) if any(location.id == number for location in locations.identity.bricks) else None
