"""Wiring of quotas."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import bind
from dwd.storage.maintenance.quotas import QuotaService
from dwd.wire.admin.quotas import QUOTA_BOUNDARY, QUOTA_LS, QUOTA_RM, QUOTA_SET


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    monitor = context.quotas
    quotas = QuotaService(context.metadata, context.files.mounts, context.files.files, monitor)
    return Feature(
        commands=(
            bind(QUOTA_SET, quotas.put),
            bind(QUOTA_BOUNDARY, lambda request, show: quotas.boundary(context.views, request, show)),
            bind(QUOTA_LS, lambda request, _: quotas.show(request)),
            bind(QUOTA_RM, lambda request, _: quotas.remove(request)),
        ),
        monitoring=MonitoringSource(symptoms=monitor.symptoms, readings=monitor.readings, rows=monitor.rows),
        tasks=(monitor.run,),
        leader_tasks=(quotas.run,),
    )
