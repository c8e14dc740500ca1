"""Wiring of the services that every group has, including the root group."""

from collections.abc import Callable
from functools import partial

import attrs

from dwd.cluster.membership import Membership
from dwd.daemon.dormancy import Dormancy
from dwd.daemon.group_host import dial_replica
from dwd.daemon.recovery.checkpointing import Checkpointer
from dwd.daemon.recovery.hold import RecoveryHold
from dwd.daemon.volume_cuts import CutSource
from dwd.daemon.wiring import replicas
from dwd.daemon.wiring.access import Access
from dwd.daemon.wiring.admin_services import build_admin, build_cluster
from dwd.daemon.wiring.file_services import FileServices, build_file_services
from dwd.daemon.wiring.geo import GeoServices, connect_regions
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.maintenance import MaintenanceServices, build_maintenance
from dwd.daemon.wiring.resources import NodeResources
from dwd.geo.io.sealed_branches import SealedBranches
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.model.ids import NodeId
from dwd.operations.scheduler.io.job_process import run_job
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.servers.admin.services import AdminServices
from dwd.servers.mount.services import MountServices
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.storage.metastore.sqlite_snapshot import open_snapshot
from dwd.system.host.wall_clock import BootClock, SystemClock


@attrs.frozen(kw_only=True)
class SharedServices:
    """The services from which root.py and group.py give each feature what it needs."""

    file_services: FileServices
    maintenance: MaintenanceServices
    files: MountServices
    admin: AdminServices
    geo: GeoServices
    views: ReadViews
    membership: Membership
    dormancy: Dormancy
    checkpointer: Checkpointer | None  # None if this node takes no checkpoints
    recovery_hold: RecoveryHold
    groups: Groups
    scheduler: Scheduler
    guarded_clock: GuardedClock
    quota_monitor: QuotaMonitor
    partition_paths: PartitionPaths
    cut_source: CutSource


def build_shared(
    resources: NodeResources,
    hooks: Hooks,
    metadata: Metadata,
    access: Access,
    *,
    is_replica: Callable[[NodeId], bool],
    placement: Callable[[], frozenset[NodeId] | None],
) -> SharedServices:
    """Construct the services without starting them. `placement` is as in `Membership`."""
    identity, consensus, peering = resources.identity, resources.consensus, resources.peering
    data_dir, locations = resources.data_dir, resources.locations
    file_services = build_file_services(resources, hooks, metadata, access, is_replica)
    segments, mounts = file_services.segments, file_services.mounts
    takes_checkpoints = resources.options.checkpoint_s and not peering.is_witness
    checkpointer = (
        Checkpointer(data_dir, locations, consensus, metadata, segments, file_services.buckets)
        if takes_checkpoints
        else None
    )
    recovery_hold = RecoveryHold(peering, consensus, checkpointer)
    maintenance = build_maintenance(resources, hooks, file_services, recovery_hold, is_replica)
    views = ReadViews(consensus, partial(open_snapshot, data_dir.store))
    membership = Membership(consensus, peering, metadata, mounts.share, resources.options.lead_in, placement=placement)
    path, key = data_dir.path, resources.key
    geo = connect_regions(
        identity=identity,
        consensus=consensus,
        peering=peering,
        metadata=metadata,
        segments=segments,
        space=file_services.space,
        mounts=mounts,
        snapshots=views,
        unshipped=SealedBranches(path, key) if key else UnshippedStore(path),
        open_snapshot=partial(open_snapshot, data_dir.store),
        target=resources.options.lag_target,
        audit=access.trail,
        hooks=hooks,
    )
    dormancy = Dormancy(
        consensus, resources.state, peering, resources.bricks, file_services.space, mounts, not identity.group
    )
    hooks.before_hello.fill(dormancy.wake)
    cluster = build_cluster(resources, hooks, file_services, maintenance, views, membership, geo)
    files = file_services.mount_services(hooks, consensus, geo, access, peering)
    admin = build_admin(resources, hooks, file_services, maintenance, views, cluster, access.users, dormancy)
    replica = replicas.service(consensus, files, admin, membership)
    dial = partial(dial_replica, path, identity.node, peering)
    return SharedServices(
        file_services=file_services,
        maintenance=maintenance,
        files=files,
        admin=admin,
        geo=geo,
        views=views,
        membership=membership,
        dormancy=dormancy,
        checkpointer=checkpointer,
        recovery_hold=recovery_hold,
        groups=Groups(identity.node, metadata, replica, dial, upload_checkpoint=hooks.upload_checkpoint),
        scheduler=Scheduler(metadata, resources.role, SystemClock(), partial(run_job, path.absolute())),
        guarded_clock=GuardedClock(metadata, SystemClock(), BootClock()),
        quota_monitor=QuotaMonitor(metadata, views),
        partition_paths=PartitionPaths(metadata, views),
        cut_source=CutSource(data_dir, identity.volume, consensus, metadata),
    )
