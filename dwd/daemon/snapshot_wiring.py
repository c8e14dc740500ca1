"""Wiring of snapshots."""

from dwd.backup.snapshots import Snapshots
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.host.wall_clock import SystemClock
from dwd.monitoring.sources import MonitoringSource
from dwd.wire.admin.snapshots import SNAPSHOT_CREATE, SNAPSHOT_DIFF, SNAPSHOT_LS, SNAPSHOT_RESTORE, SNAPSHOT_RM


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    files = context.files
    snapshots = Snapshots(context.metadata, files.mounts, files.files, files.reader, context.views, SystemClock())
    return Feature(
        commands=(
            serve_verb(SNAPSHOT_CREATE, lambda request, _: snapshots.create(request)),
            serve_verb(SNAPSHOT_LS, lambda _, __: snapshots.show()),
            serve_verb(SNAPSHOT_RM, lambda request, _: snapshots.remove(request)),
            serve_verb(SNAPSHOT_DIFF, snapshots.diff),
            serve_verb(SNAPSHOT_RESTORE, snapshots.restore),
        ),
        monitoring=MonitoringSource(readings=snapshots.readings, rows=snapshots.protection_rows),
        leader_tasks=(snapshots.run,),
    )
