"""The checks of what a job will read and write, made when it is scheduled. They change nothing."""

import os
import shlex
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.cli.backup import accepted_signers
from dwd.cli.backup_source import check_directory
from dwd.cli.drills.runbook_plan import find_runbook, load_runbook
from dwd.cli.invocation import Invocation, call_daemon
from dwd.model.errors import DwError, NotFound, NotPermitted
from dwd.model.escaping import read_name
from dwd.operations.backup.io.create import check_volume
from dwd.operations.backup.io.repository import open_repository
from dwd.system.host.data_dir import read_identity
from dwd.system.host.durable_files import file_errors
from dwd.wire.admin.backup import BackupCreateRequest, BackupPruneRequest, BackupVerifyRequest
from dwd.wire.admin.drills import DrillRunRequest, RunbookRunRequest
from dwd.wire.admin.protocol import Failed, failed
from dwd.wire.admin.retention import RETENTION_SHOW, RetentionSetRequest, RetentionShowRequest
from dwd.wire.admin.schedules import SCHEDULE_LS, JobsReport, ScheduleListRequest

_INPUTS: Final = ("key_file", "requirements", "exceptions", "source", "export")  # request fields
_REMEDY: Final = "Make the target available, or put --no-check before -- if it will be when the job runs."


def check_targets(job: Invocation) -> Failed | None:
    """Return the reason that a job would fail, if one is found. Raises NotRunning, Unreachable."""
    result = call_daemon(attrs.evolve(job, command=SCHEDULE_LS, request=ScheduleListRequest()))
    if isinstance(result, Failed):
        return result
    assert isinstance(result, JobsReport)
    try:
        _check_files(job)
        _check_backups(job, result)
    except DwError as error:
        result = failed(error)
    if isinstance(job.request, RetentionSetRequest):
        shown = RetentionShowRequest(path=job.request.path)
        result = call_daemon(attrs.evolve(job, command=RETENTION_SHOW, request=shown))
    if isinstance(result, Failed):
        return replace(result, message=f"the job would fail: {result.message}", remedy=_REMEDY)
    return None


def _check_files(job: Invocation) -> None:
    request = job.request
    for name in _INPUTS:
        if (shown := getattr(request, name, None)) and "://" not in shown:
            _check_access(Path(_path(shown)), os.R_OK)
    if shown := getattr(request, "sarif", None):
        _check_access(Path(_path(shown)).parent, os.W_OK)
    if isinstance(request, RunbookRunRequest):
        load_runbook(Path(request.runbook) if request.is_path else find_runbook(job.data, request.runbook))


def _check_backups(job: Invocation, scheduled: JobsReport) -> None:
    request = job.request
    if isinstance(request, BackupCreateRequest):
        _check_destination(job.data, _path(request.target))
    elif isinstance(request, BackupVerifyRequest | BackupPruneRequest | DrillRunRequest):
        accepted_signers(request.key, None)
        if target := request.backup if isinstance(request, DrillRunRequest) else request.target:
            creation = ["backup", "create", target]
            is_awaited = any(shlex.split(row.command)[: len(creation)] == creation for row in scheduled.jobs)
            streams = not isinstance(request, BackupPruneRequest)
            with open_repository(_path(target), streams=streams, create=is_awaited) as repository:
                repository.ids()


def _check_destination(data: Path, location: str) -> None:
    if "://" not in location:
        check_directory(data, location)
        _check_access(Path(location) if os.path.exists(location) else Path(location).parent, os.W_OK)
    with open_repository(location, streams=False, create=True) as repository:
        if (identity := read_identity(data)) is not None:
            check_volume(repository, identity)


def _check_access(path: Path, mode: int) -> None:
    with file_errors(path):
        if not path.exists():
            raise NotFound(f"{path} does not exist")
    if not os.access(path, mode):
        raise NotPermitted(f"{path} is not {'writable' if mode == os.W_OK else 'readable'}")


def _path(shown: str) -> str:
    return os.fsdecode(read_name(shown))
