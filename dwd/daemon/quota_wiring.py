"""Wiring of quotas."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.maintenance.quota_monitor import QuotaMonitor
from dwd.maintenance.quotas import QuotaService
from dwd.monitoring.sources import MonitoringSource
from dwd.wire.admin.quotas import QUOTA_LS, QUOTA_RM, QUOTA_SET


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    monitor = QuotaMonitor(context.metadata, context.views)
    quotas = QuotaService(context.metadata, context.files.mounts, context.files.files, monitor)
    return Feature(
        commands=(
            serve_verb(QUOTA_SET, quotas.put),
            serve_verb(QUOTA_LS, lambda request, _: quotas.show(request)),
            serve_verb(QUOTA_RM, lambda request, _: quotas.remove(request)),
        ),
        monitoring=MonitoringSource(symptoms=monitor.symptoms, readings=monitor.readings, rows=monitor.rows),
        tasks=(monitor.run,),
        leader_tasks=(quotas.run,),
    )
