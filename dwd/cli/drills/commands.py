"""The drill and runbook commands, which run in the command line's process and so need no daemon or quorum.

Their implementations are imported on use, because they load libraries that no other command needs.
"""

# ruff: noqa: PLC0415

from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from dwd.cli.admin_client import NotRunning
from dwd.cli.invocation import Invocation, Performer, call_daemon
from dwd.model.errors import DwError, NotFound
from dwd.wire.admin import drills as commands
from dwd.wire.admin.protocol import Failed, failed
from dwd.wire.admin.reports import Report

_REMEDIES: Final = {  # for codes whose usual remedy concerns a volume or a cluster
    "bad-config": "docs/guides/drills.md describes drills and the format of runbooks.",
    "data-busy": "Wait for the other command to finish.",
    "no-space": "Free some space at the location named above, or choose another with --scratch.",
    "not-confirmed": "Check the steps with --dry-run, then add --yes.",
    "not-found": "Check the name or path; `dwd drill ls` and `dwd runbook ls` list what exists.",
    "not-permitted": "Run the command as the daemon's user or as root.",
}


def _run_drill(invocation: Invocation) -> Report:
    from dwd.cli.drills.run import run_drill

    request = msgspec.convert(invocation.request, commands.DrillRunRequest)
    return run_drill(invocation.data.absolute(), request, invocation.show)


def _list_drills(invocation: Invocation) -> Report:
    return msgspec.structs.replace(_stored_drills(invocation), scenarios=commands.SCENARIOS)


def _stored_drills(invocation: Invocation) -> Report:
    from dwd.operations.backup.io.run_records import list_drills

    try:
        reply = call_daemon(invocation)  # members of the admin group cannot read the files
    except NotRunning:
        return list_drills(invocation.data)
    return list_drills(invocation.data) if isinstance(reply, Failed) else reply  # an older daemon has no drills


def _report_drill(invocation: Invocation) -> Report:
    from dwd.operations.backup.io.run_records import drill_records

    wanted = msgspec.convert(invocation.request, commands.DrillReportRequest).id
    reports, warnings = drill_records(invocation.data).read()
    for report in reversed(reports.values()):
        if wanted in {"", "latest", report.id, report.scenario, f"{report.scenario}-loss"}:
            return report
    missing = f"there is no drill {wanted!r}; `dwd drill ls` lists them" if wanted else "no drill has run on this node"
    raise NotFound("; ".join((missing, *warnings)))


def _list_runbooks(invocation: Invocation) -> Report:
    from dwd.cli.drills.runbook_commands import list_runbooks

    return list_runbooks(invocation.data.absolute())


def _run_runbook(invocation: Invocation) -> Report:
    from dwd.cli.drills.runbook_commands import run_runbook

    return run_runbook(invocation.data.absolute(), msgspec.convert(invocation.request, commands.RunbookRunRequest))


def _show_history(invocation: Invocation) -> Report:
    from dwd.cli.drills.runbook_commands import show_history

    request = msgspec.convert(invocation.request, commands.RunbookHistoryRequest)
    return show_history(invocation.data.absolute(), request.runbook)


def _with_remedy(perform: Performer, invocation: Invocation) -> Report | Failed:
    try:
        return perform(invocation)
    except DwError as error:
        failure = failed(error)
        return msgspec.structs.replace(failure, remedy=_REMEDIES.get(failure.code, failure.remedy))


PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    command.name: partial(_with_remedy, perform)
    for command, perform in (
        (commands.DRILL_RUN, _run_drill),
        (commands.DRILL_LS, _list_drills),
        (commands.DRILL_REPORT, _report_drill),
        (commands.RUNBOOK_LS, _list_runbooks),
        (commands.RUNBOOK_RUN, _run_runbook),
        (commands.RUNBOOK_HISTORY, _show_history),
    )
}
