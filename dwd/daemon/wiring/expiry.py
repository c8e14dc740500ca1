"""Wiring of the guarded clock."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.monitoring.sources import MonitoringSource


def connect(context: FeatureContext) -> Feature:
    """Return the feature's tasks and reports."""
    clock = context.clock
    monitoring = MonitoringSource(clock.symptoms, clock.readings)
    return Feature(monitoring=monitoring, leader_tasks=(clock.run,), before_stop=(clock.before_stop,))
