"""Wiring of snapshots."""

from dwd.daemon.feature import Feature
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.backup.snapshots import Snapshots
from dwd.partitions.groups import Groups
from dwd.servers.admin.server import bind
from dwd.servers.mount.services import MountServices
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.admin.snapshots import SNAPSHOT_CREATE, SNAPSHOT_DIFF, SNAPSHOT_LS, SNAPSHOT_RESTORE, SNAPSHOT_RM


def connect(metadata: Metadata, views: ReadViews, files: MountServices, groups: Groups, clock: GuardedClock) -> Feature:
    """Return the feature's commands, tasks and reports."""
    snapshots = Snapshots(metadata, files.mounts, files.files, files.reader, views, clock, groups)
    return Feature(
        commands=(
            bind(SNAPSHOT_CREATE, lambda request, _: snapshots.create(request)),
            bind(SNAPSHOT_LS, lambda _, __: snapshots.show()),
            bind(SNAPSHOT_RM, lambda request, _: snapshots.remove(request)),
            bind(SNAPSHOT_DIFF, snapshots.diff),
            bind(SNAPSHOT_RESTORE, snapshots.restore),
        ),
        monitoring=MonitoringSource(readings=snapshots.readings, rows=snapshots.protection_rows),
        leader_tasks=(snapshots.run,),
    )
