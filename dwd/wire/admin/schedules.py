"""Admin commands for scheduled jobs."""

from typing import Annotated, Final, Literal

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, Seconds, UnixTime


class JobRow(msgspec.Struct, frozen=True, kw_only=True):
    """One scheduled job."""

    name: str
    command: str
    every: Seconds
    node: int | None  # None: the leader
    state: Literal["new", "running", "ok", "failed", "overdue"]
    last_success: UnixTime | None
    next_run: UnixTime
    problem: str = ""  # why the latest run failed


class JobsReport(Report, frozen=True, kw_only=True):
    """Scheduled jobs."""

    jobs: tuple[JobRow, ...]


class JobRunRow(msgspec.Struct, frozen=True, kw_only=True):
    """One finished run of a job."""

    started: UnixTime
    seconds: Seconds
    node: int
    ok: bool
    problem: str = ""


class JobHistoryReport(Report, frozen=True, kw_only=True):
    """The latest runs of a job, oldest first."""

    name: str
    runs: tuple[JobRunRow, ...]


class ScheduleAddRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd schedule add`."""

    name: Annotated[str, argument("a name for the job")]
    command: Annotated[tuple[str, ...], argument("the dwd command to run, after --")]
    every: Annotated[str, option("the interval, such as 15m, 1h or 7d")]
    at: Annotated[str, option("align the runs to this time of day, as HH:MM in UTC (default: start now)")] = ""
    timeout: Annotated[str, option("stop a run that takes longer than this")] = "1d"
    replace: Annotated[bool, option("replace a job with the same name")] = False
    no_check: Annotated[bool, option("add the job even if its target or files are unavailable now")] = False


class ScheduleListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd schedule ls`."""


class JobRequest(Request, frozen=True, kw_only=True):
    """Arguments of the commands that act on one job."""

    name: Annotated[str, argument("the job")]


SCHEDULE_ADD: Final = AdminCommand(
    "schedule add", "run a command periodically, such as a snapshot, backup, verification or drill",
    ScheduleAddRequest, JobsReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
SCHEDULE_LS: Final = AdminCommand(
    "schedule ls", "list the scheduled jobs with their latest results",
    ScheduleListRequest, JobsReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
SCHEDULE_RUN: Final = AdminCommand(
    "schedule run", "make a job due now; its later runs are unchanged",
    JobRequest, JobsReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
SCHEDULE_HISTORY: Final = AdminCommand(
    "schedule history", "show the latest runs of a job",
    JobRequest, JobHistoryReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
SCHEDULE_RM: Final = AdminCommand(
    "schedule rm", "remove a job from the schedule and list the remaining ones; a run in progress continues",
    JobRequest, JobsReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

COMMANDS: Final = (SCHEDULE_ADD, SCHEDULE_LS, SCHEDULE_RUN, SCHEDULE_HISTORY, SCHEDULE_RM)
