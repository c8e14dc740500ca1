"""Splits and moves as jobs of the leader, so that they outlast their callers and any node can show their progress."""

import secrets
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from dwd.model.errors import BadRequest, DwError, Fault, NotLeader, Overloaded, Stalled
from dwd.partitions.commands import PartitionCommands
from dwd.partitions.groups import command_failure
from dwd.partitions.mover import MoveProgress
from dwd.wire.admin.partitions import JobReport, JobRequest, PartitionMoveReport
from dwd.wire.admin.protocol import Failed, Progress

_JOBS_MAX: Final = 64  # the oldest finished one is forgotten; if none has finished, a new one is refused
_WAIT_S: Final = 0.25
_ID_BYTES: Final = 8
_LOST: Final = (
    "the leader changed during the operation, and the new one completes or cancels it; see `dwd partition ls`, and "
    "repeat the command if necessary"
)


@attrs.define(eq=False)
class _Job:
    progress: MoveProgress = attrs.field(factory=MoveProgress)
    ended: trio.Event = attrs.field(factory=trio.Event)
    result: PartitionMoveReport | None = None
    error: tuple[str, str, bool] | None = None


class Jobs:
    """The jobs of this node's current leadership."""

    def __init__(self, commands: PartitionCommands) -> None:
        self._commands = commands
        self._jobs: dict[str, _Job] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Run jobs until cancelled at the end of this node's leadership."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery, self._jobs = None, {}

    async def handle(self, request: JobRequest) -> JobReport:
        """Start a job or find it, wait briefly for its end, and return its state. Raises DwError."""
        name = request.id or self._start(request)
        job = self._jobs.get(name)
        if job is None:
            raise Stalled(_LOST)
        with trio.move_on_after(_WAIT_S):
            await job.ended.wait()
        return JobReport(id=name, rows=job.progress.rows, stage=job.progress.stage, result=job.result, error=job.error)

    def _start(self, request: JobRequest) -> str:
        if self._nursery is None:
            raise NotLeader("this node is not the leader, or has only just become it; try again")
        if len(self._jobs) >= _JOBS_MAX:
            finished = next((name for name, job in self._jobs.items() if job.ended.is_set()), None)
            if finished is None:
                raise Overloaded(f"{_JOBS_MAX} splits and moves are waiting; try again later")
            del self._jobs[finished]
        name = secrets.token_hex(_ID_BYTES)
        self._jobs[name] = _Job()
        self._nursery.start_soon(self._perform, request, self._jobs[name])
        return name

    async def _perform(self, request: JobRequest, job: _Job) -> None:
        try:
            if request.split is not None:
                job.result = await self._commands.split(request.split, job.progress)
            elif request.move is not None:
                job.result = await self._commands.move(request.move, job.progress)
            else:
                job.error = (BadRequest.code, "a job needs a split or a move", False)
        except DwError as failure:
            job.error = (failure.code, str(failure), isinstance(failure, Fault))
        job.ended.set()


async def follow(
    call_leader: Callable[[JobRequest], Awaitable[JobReport]], request: JobRequest, show: Callable[[Progress], None]
) -> PartitionMoveReport:
    """Start a job on the leader and wait for its result. Raises its error, or Stalled if the leader changes."""
    report = await call_leader(request)
    while report.result is None:
        if report.error is not None:
            code, message, is_fault = report.error
            raise command_failure(Failed(code, message, "", is_fault))
        show(Progress(report.rows, 0, "rows", report.stage))
        try:
            report = await call_leader(JobRequest(id=report.id))
        except (Fault, NotLeader) as failure:
            raise Stalled(_LOST) from failure
    return report.result
