"""The scheduler of a node.

An operator's jobs are replicated documents, so they survive restarts and leader changes. A node claims a run by
updating the document, which keeps two nodes from starting the same run. Built-in jobs belong to one node and need no
quorum; their services persist the time of their last success.
"""

import logging
import shlex
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, NameTaken, NotFound, Refusal
from dwd.model.escaping import shown_text
from dwd.model.ids import NodeId
from dwd.model.limits import JOBS_MAX
from dwd.model.names import check_name
from dwd.model.quantities import parse_duration
from dwd.model.schedule import minute_of
from dwd.model.secret_arguments import without_secrets
from dwd.model.units import NS_PER_S
from dwd.operations.scheduler.core import jobs
from dwd.operations.scheduler.core.jobs import Job, Run
from dwd.ports import WallClock
from dwd.storage.consensus.role import NodeRole
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.wire import health, metrics_node
from dwd.wire.admin.command import Scheduling
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.registry import schedulable
from dwd.wire.admin.schedules import JobHistoryReport, JobRow, JobRunRow, JobsReport, ScheduleAddRequest
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_POLL_S: Final = 1.0
_FAILED_S: Final = 10.0  # pause after a job's state could not be stored
_RUNNING_MAX: Final = 4  # the operator's jobs per node; others wait
_COMMAND_CHARACTERS_MAX: Final = 4096
_CODES: Final = {"backup": health.BACKUP_FAILED, "drill": health.DRILL_FAILED, "checkpoint": health.CHECKPOINT_FAILED}

log = logging.getLogger("dwd.scheduler")


@attrs.define(eq=False)
class _BuiltinJob:
    job: Job
    work: Callable[[], Awaitable[object]]


class Scheduler:
    """The runner of periodic jobs, and the service behind `dwd schedule`."""

    def __init__(
        self, metadata: Metadata, role: NodeRole, clock: WallClock, run: Callable[[Sequence[str]], Awaitable[str]]
    ) -> None:
        """Initialize the scheduler. `run` executes a command and returns why it failed, or an empty string."""
        self._metadata = metadata
        self._role = role
        self._clock = clock
        self._run_command = run
        self._stored = Documents(metadata, "schedules", Job, JOBS_MAX)
        self._builtin: dict[str, _BuiltinJob] = {}
        self._running: set[str] = set()

    def add_builtin(
        self, name: str, every_s: int, last_success: int | None, work: Callable[[], Awaitable[object]]
    ) -> None:
        """Add a job of this node. `last_success` is a Unix time. `work` reports failure by raising DwError."""
        origin = self._now() if last_success is None else max(self._now(), last_success + every_s)
        job = Job(
            command=(name,), every_s=every_s, origin=origin, due=origin, node=self._role.node, last_success=last_success
        )
        self._builtin[name] = _BuiltinJob(job, work)

    async def run(self) -> None:
        """Start the jobs that are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            await run_periodic("scheduler", _POLL_S, partial(self._start_due, nursery))

    def _start_due(self, nursery: trio.Nursery) -> None:
        for name, job in sorted(self._jobs().items(), key=lambda item: item[1].due):
            has_slot = name in self._builtin or len(self._running - self._builtin.keys()) < _RUNNING_MAX
            if name not in self._running and has_slot and self._should_start(job):
                self._running.add(name)
                nursery.start_soon(self._run_job, name)

    def _should_start(self, job: Job) -> bool:
        is_ours = job.node == self._role.node if job.node else self._role.leads()
        return is_ours and jobs.is_due(job, self._now())

    async def _run_job(self, name: str) -> None:
        claimed: list[Job] = []

        def claim(job: Job) -> Job:
            claimed[:] = [jobs.start_run(job, self._now(), self._role.node)] if self._should_start(job) else []
            return claimed[0] if claimed else job

        try:
            await self._change(name, claim)
            if claimed:
                run = await self._execute(name, claimed[0])
                await self._change(name, partial(jobs.ended, run=run, now=self._now()))
        except NotFound:
            log.info("job %s was removed while it ran", name)
        except DwError as error:
            log.warning("cannot record the state of job %s: %s", name, error)
            await trio.sleep(_FAILED_S)
        finally:
            self._running.discard(name)

    async def _execute(self, name: str, job: Job) -> Run:
        began, problem = trio.current_time(), f"the run exceeded its timeout of {job.timeout_s} s"
        with trio.move_on_after(job.timeout_s):
            try:
                if name in self._builtin:
                    await self._builtin[name].work()
                    problem = ""
                else:
                    problem = await self._run_command(job.command)
            except DwError as error:
                problem = str(error)
        return Run(job.started, trio.current_time() - began, self._role.node, shown_text(problem))

    async def _change(self, name: str, change: Callable[[Job], Job]) -> None:
        if name in self._builtin:
            self._builtin[name].job = change(self._builtin[name].job)
        else:
            await self._stored.update(name, lambda job: change(_found(name, job)))

    def _jobs(self) -> dict[str, Job]:
        return self._stored.all() | {name: job.job for name, job in self._builtin.items()}

    def _now(self) -> int:
        return self._clock.now_ns() // NS_PER_S

    # Admin commands

    async def add(self, request: ScheduleAddRequest) -> JobsReport:
        """Schedule a command. Raises Refusal, NameTaken, or as `Documents.update` does."""
        name, every_s = request.name, parse_duration(request.every)
        check_name("job", name)
        if sum(map(len, request.command)) > _COMMAND_CHARACTERS_MAX:
            raise Refusal(f"the command is longer than {_COMMAND_CHARACTERS_MAX} characters")
        origin = jobs.first_run(self._now(), every_s, minute_of(request.at) if request.at else None)
        new = Job(
            command=request.command,
            every_s=every_s,
            origin=origin,
            due=origin,
            timeout_s=parse_duration(request.timeout),
            node=self._role.node if schedulable(request.command).scheduling is Scheduling.ON_NODE else 0,
        )

        def put(old: Job | None) -> Job:
            if name in self._builtin:
                raise NameTaken(f"{name!r} is the name of a built-in job")
            if old is not None and not request.replace:
                raise NameTaken(f"job {name!r} already exists; pass --replace to change it")
            return new

        await self._metadata.refresh()
        await self._stored.update(name, put)
        return JobsReport(jobs=(self._row(name, new),))

    async def show(self) -> JobsReport:
        """Return all jobs. Raises Unreachable, Overloaded."""
        await self._metadata.refresh()
        return JobsReport(jobs=tuple(self._rows()))

    async def trigger(self, name: str) -> JobsReport:
        """Make a job due now. Raises NotFound."""
        if name not in self._builtin:
            await self._metadata.refresh()
        if self._has_no_node(job := _found(name, self._jobs().get(name))):
            raise Refusal(f"node {job.node} has been removed; add job {name!r} on another node with --replace")
        await self._change(name, partial(jobs.triggered, now=self._now()))
        return JobsReport(jobs=tuple(row for row in self._rows() if row.name == name))

    async def history(self, name: str) -> JobHistoryReport:
        """Return a job's latest runs. Raises NotFound."""
        await self._metadata.refresh()
        rows = (
            JobRunRow(started=run.started, seconds=run.seconds, node=run.node, ok=not run.problem, problem=run.problem)
            for run in _found(name, self._jobs().get(name)).runs
        )
        return JobHistoryReport(name=name, runs=tuple(rows))

    async def remove(self, name: str) -> JobsReport:
        """Remove a job. Raises NotFound, or Refusal for a built-in job."""
        if name in self._builtin:
            raise Refusal(f"job {name!r} is built in; it is configured in dwd.toml")
        await self._metadata.refresh()
        _found(name, self._stored.get(name))
        await self._stored.update(name, lambda _: None)
        return JobsReport(jobs=tuple(self._rows()))

    # Monitoring

    def _rows(self) -> Iterator[JobRow]:
        return (self._row(name, job) for name, job in self._jobs().items())

    def _row(self, name: str, job: Job) -> JobRow:
        is_runner_alive = job.runner != self._role.node or name in self._running
        state = jobs.state_of(job, self._now(), is_runner_alive=is_runner_alive)
        runner = f"node {job.node}" if job.node else "the leader"
        problem = f"{runner} has not run it when it was due" if state == "overdue" else job.problem
        if self._has_no_node(job):
            state, problem = "failed", f"{runner} has been removed; add the job on another node with --replace"
        return JobRow(
            name=name,
            command=shlex.join(without_secrets(job.command)),
            every=job.every_s,
            node=job.node or None,
            state=state,
            last_success=job.last_success,
            next_run=job.due,
            problem=problem,
        )

    def _has_no_node(self, job: Job) -> bool:
        node = self._metadata.state.find_node(NodeId(job.node)) if job.node else None
        return node is not None and not node.is_present

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each job that has failed or is overdue."""
        for row in self._rows():
            if row.problem:
                code = _CODES.get(row.command.partition(" ")[0], health.JOB_FAILED)
                unnamed = f"job {row.name} failed; see `dwd schedule history`"  # the problem may name files
                yield Symptom(code, f"job {row.name}", f"job {row.name} failed: {row.problem}", unnamed=unnamed)

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics of all jobs."""
        rows = tuple(self._rows())
        yield Reading(metrics_node.JOB_OK, {(row.name,): not row.problem for row in rows})
        yield Reading(metrics_node.JOB_SUCCEEDED, {(row.name,): row.last_success for row in rows if row.last_success})

    def protection_rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row for each job."""
        for row in self._rows():
            detail = row.problem or row.command
            yield ProtectionRow(
                subject=f"job {row.name}",
                ok=not row.problem,
                last_success=row.last_success,
                detail=detail,
                caveat="" if row.problem or row.last_success else "no run yet",
            )


def _found(name: str, job: Job | None) -> Job:
    if job is None:
        raise NotFound(f"there is no job named {name!r}")
    return job
