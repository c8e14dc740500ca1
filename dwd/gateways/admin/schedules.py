"""Handlers for the schedule commands."""

from dwd.gateways.admin.server import BoundAdminCommand, serve_verb
from dwd.scheduler.scheduler import Scheduler
from dwd.wire.admin.schedules import SCHEDULE_ADD, SCHEDULE_HISTORY, SCHEDULE_LS, SCHEDULE_RM, SCHEDULE_RUN


def served_schedules(scheduler: Scheduler) -> list[BoundAdminCommand]:
    """Return the handlers."""
    return [
        serve_verb(SCHEDULE_ADD, lambda request, _: scheduler.add(request)),
        serve_verb(SCHEDULE_LS, lambda _, __: scheduler.show()),
        serve_verb(SCHEDULE_RUN, lambda request, _: scheduler.trigger(request.name)),
        serve_verb(SCHEDULE_HISTORY, lambda request, _: scheduler.history(request.name)),
        serve_verb(SCHEDULE_RM, lambda request, _: scheduler.remove(request.name)),
    ]
