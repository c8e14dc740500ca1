"""Wiring of quotas."""

from dwd.daemon.feature import Feature
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import bind
from dwd.storage.files.api import FileApi
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.maintenance.quotas import QuotaService
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.admin.quotas import QUOTA_BOUNDARY, QUOTA_LS, QUOTA_RM, QUOTA_SET


def connect(metadata: Metadata, views: ReadViews, mounts: Mounts, file_api: FileApi, monitor: QuotaMonitor) -> Feature:
    """Return the feature's commands, tasks and reports."""
    quotas = QuotaService(metadata, mounts, file_api, monitor)
    return Feature(
        commands=(
            bind(QUOTA_SET, quotas.put),
            bind(QUOTA_BOUNDARY, lambda request, show: quotas.boundary(views, request, show)),
            bind(QUOTA_LS, lambda request, _: quotas.show(request)),
            bind(QUOTA_RM, lambda request, _: quotas.remove(request)),
        ),
        monitoring=MonitoringSource(symptoms=monitor.symptoms, readings=monitor.readings, rows=monitor.rows),
        tasks=(monitor.run,),
        leader_tasks=(quotas.run,),
    )
