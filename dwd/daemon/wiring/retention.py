"""Wiring of retention and legal holds."""

from functools import partial

from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.geo.replication.seal_receipts import wait_for_regions
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import bind
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.api import FileApi
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.retention import RetentionService
from dwd.storage.maintenance.retention_clock import RetentionClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.admin.retention import RETENTION_HOLD, RETENTION_RELEASE, RETENTION_SET, RETENTION_SHOW


def connect(
    peering: Peering, consensus: Consensus, metadata: Metadata, views: ReadViews, mounts: Mounts, file_api: FileApi
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    clock = RetentionClock(metadata)
    consensus.on_applied.append(clock.applied)
    replicated = partial(wait_for_regions, metadata.state, peering.regions)
    service = RetentionService(metadata, mounts, file_api, views, replicated)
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
