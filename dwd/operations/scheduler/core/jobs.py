"""A job's stored state and its transitions. Times are Unix times in seconds.

Regular runs are at `origin` plus multiples of `every_s`. Runs that were missed are replaced by one run. Starting a run
makes the job due again after a delay, and only success moves it to its next regular run. A failed or interrupted run is
therefore retried, at doubling intervals that never exceed the regular one.
"""

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from dwd.model.units import DAY_S

RUNS_KEPT: Final = 10
OVERDUE_S: Final = 300
_RETRY_S: Final = 60
_DOUBLINGS_MAX: Final = 20
_PROBLEM_CHARACTERS_MAX: Final = 400


class Run(msgspec.Struct, frozen=True):
    """A finished run. It succeeded if `problem` is empty."""

    started: int
    seconds: float
    node: int
    problem: str = ""


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A scheduled job."""

    command: tuple[str, ...]  # arguments of dwd, escaped by dwd.model.escaping
    every_s: int
    origin: int
    due: int
    timeout_s: int = DAY_S
    node: int = 0  # 0: the leader
    started: int = 0  # of the run in progress; 0: none
    runner: int = 0  # the node of that run
    attempts: int = 0  # runs started since the last success
    last_success: int | None = None
    runs: tuple[Run, ...] = ()

    @property
    def problem(self) -> str:
        """Why the latest finished run failed, or an empty string."""
        return self.runs[-1].problem if self.runs else ""


def first_run(now: int, every_s: int, minute_of_day: int | None) -> int:
    """Return the time of a new job's first run, which is also its origin."""
    if minute_of_day is None:
        return now
    return now + (minute_of_day * 60 - now % DAY_S) % min(every_s, DAY_S)


def next_regular(job: Job, now: int) -> int:
    """Return the first regular run after `now`."""
    return job.origin if now < job.origin <= now + job.every_s else now + job.every_s - (now - job.origin) % job.every_s


def is_due(job: Job, now: int) -> bool:
    """Return whether a job should start. A time more than one interval ahead means that the clock was set back."""
    return not now < job.due <= now + job.every_s + OVERDUE_S


def start_run(job: Job, now: int, node: int) -> Job:
    """Return a job whose run has just started."""
    if job.started:
        job = _with_run(job, Run(job.started, 0.0, job.runner, "the run was interrupted"))
    due = min(next_regular(job, now), now + _retry_s(job.attempts))
    return replace(job, due=due, started=now, runner=node, attempts=job.attempts + 1)


def ended(job: Job, run: Run, now: int) -> Job:
    """Return a job whose run has finished. A job that was replaced or restarted meanwhile is unchanged."""
    if (job.started, job.runner) != (run.started, run.node):
        return job
    is_triggered = job.due <= run.started
    job, due = _with_run(job, run), next_regular(job, now)
    if run.problem:
        due = min(due, now + _retry_s(job.attempts - 1))
    else:
        job = replace(job, attempts=0, last_success=now)
    return replace(job, due=now if is_triggered else due)


def triggered(job: Job, now: int) -> Job:
    """Return a job that is due now, or as soon as its current run has finished."""
    return replace(job, due=job.started or now)


def state_of(job: Job, now: int, *, is_runner_alive: bool) -> Literal["new", "running", "ok", "failed", "overdue"]:
    """Return a job's state for reports."""
    if job.started and is_runner_alive and now <= job.started + job.timeout_s + OVERDUE_S:
        return "running"
    if now > job.due + OVERDUE_S:
        return "overdue"
    return "failed" if job.problem else "new" if job.last_success is None else "ok"


def _retry_s(attempts: int) -> int:
    return _RETRY_S << min(attempts, _DOUBLINGS_MAX)


def _with_run(job: Job, run: Run) -> Job:
    kept = replace(run, problem=run.problem[:_PROBLEM_CHARACTERS_MAX])
    return replace(job, started=0, runner=0, runs=(*job.runs, kept)[-RUNS_KEPT:])
