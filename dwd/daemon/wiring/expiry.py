"""Wiring of the guarded clock."""

from dwd.daemon.feature import Feature
from dwd.monitoring.sources import MonitoringSource
from dwd.storage.maintenance.guarded_clock import GuardedClock


def connect(clock: GuardedClock) -> Feature:
    """Return the feature's tasks and reports."""
    monitoring = MonitoringSource(clock.symptoms, clock.readings)
    return Feature(monitoring=monitoring, leader_tasks=(clock.run,), before_stop=(clock.before_stop,))
