"""Wiring of retention and legal holds."""

from functools import partial

from dwd.daemon.feature import Feature, FeatureContext
from dwd.geo.replication.seal_receipts import wait_for_regions
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import bind
from dwd.storage.maintenance.retention import RetentionService
from dwd.storage.maintenance.retention_clock import RetentionClock
from dwd.wire.admin.retention import RETENTION_HOLD, RETENTION_RELEASE, RETENTION_SET, RETENTION_SHOW


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    clock = RetentionClock(context.metadata)
    context.consensus.on_applied.append(clock.applied)
    replicated = partial(wait_for_regions, context.metadata.state, context.peering.regions)
    service = RetentionService(context.metadata, context.files.mounts, context.files.files, context.views, replicated)
    return Feature(
        commands=(
            bind(RETENTION_SET, service.retain),
            bind(RETENTION_HOLD, service.hold),
            bind(RETENTION_RELEASE, service.release),
            bind(RETENTION_SHOW, service.show),
        ),
        monitoring=MonitoringSource(symptoms=clock.symptoms, readings=clock.readings, rows=clock.rows),
        leader_tasks=(clock.run,),
    )
