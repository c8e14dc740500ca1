"""Wiring of scheduled jobs."""

from dwd.daemon.feature import Feature
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.scheduler.scheduler import Scheduler
from dwd.servers.admin.server import bind
from dwd.wire.admin.schedules import SCHEDULE_ADD, SCHEDULE_HISTORY, SCHEDULE_LS, SCHEDULE_RM, SCHEDULE_RUN


def connect(scheduler: Scheduler) -> Feature:
    """Return the feature's commands, tasks and reports."""
    return connect_group(scheduler).with_commands(
        bind(SCHEDULE_ADD, lambda request, _: scheduler.add(request)),
        bind(SCHEDULE_LS, lambda _, __: scheduler.show()),
        bind(SCHEDULE_RUN, lambda request, _: scheduler.trigger(request.name)),
        bind(SCHEDULE_HISTORY, lambda request, _: scheduler.history(request.name)),
        bind(SCHEDULE_RM, lambda request, _: scheduler.remove(request.name)),
    )


def connect_group(scheduler: Scheduler) -> Feature:
    """Return the feature without its commands, because other groups run only built-in jobs."""
    return Feature(
        monitoring=MonitoringSource(scheduler.symptoms, scheduler.readings, scheduler.protection_rows),
        tasks=(scheduler.run,),
    )
