"""Wiring of snapshots."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.backup.snapshots import Snapshots
from dwd.servers.admin.server import bind
from dwd.wire.admin.snapshots import SNAPSHOT_CREATE, SNAPSHOT_DIFF, SNAPSHOT_LS, SNAPSHOT_RESTORE, SNAPSHOT_RM


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    files = context.files
    snapshots = Snapshots(
        context.metadata, files.mounts, files.files, files.reader, context.views, context.clock, context.groups
    )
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
