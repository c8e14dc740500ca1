"""The `dwd` command line: `dwd serve`, plus the admin commands generated from the command registry.

Every admin command has the form `dwd <command> [--data DIR] [--json]`. Reports go to stdout and errors to stderr; with
--json, either is a single object on stdout. Exit codes are stable (docs/reference/errors.md). An exception that is
neither a `Refusal` nor a `Fault` is a bug: it prints a traceback and exits with 70.
"""

import argparse
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.cli.admin_client import AdminConnection, NotRunning, ProcessHandle, open_admin
from dwd.cli.arguments import Commands, NotConfirmed, Parser, Usage, add_commands, add_common
from dwd.cli.examples import examples_of
from dwd.cli.invocation import Invocation, Performer, call_daemon, silent
from dwd.cli.path_arguments import path_notes, resolved_request
from dwd.cli.render import confirm, console, print_failure, print_report, print_warnings, progress_bar, report_json
from dwd.cli.sql import print_result
from dwd.cli.status import print_status
from dwd.cli.tasks import ELSEWHERE, TASKS
from dwd.model.errors import DatabaseUnavailable, DwError, NotPermitted, Refusal, Unreachable
from dwd.system.host.cli_exit import BUG, FAULT, end_with_bug, failure_json, run_command, written
from dwd.system.host.completion import (
    COMPLETION,
    COMPLETION_HELP,
    add_completion_arguments,
    add_version_option,
    print_completion,
)
from dwd.system.host.user_files import default_data, user_path
from dwd.system.host.version import program_version
from dwd.wire.admin.alerts import AlertRulesReport
from dwd.wire.admin.backup import BackupKeyReport
from dwd.wire.admin.catalog import SqlReport, SqlRequest
from dwd.wire.admin.cluster import TOKEN_CREATE, TokenReport
from dwd.wire.admin.command import AnyAdminCommand, AuditClass, Request
from dwd.wire.admin.compliance import RenderedReport
from dwd.wire.admin.cve import SbomReport
from dwd.wire.admin.keys import KeyOptions
from dwd.wire.admin.overview import TOP, TopRequest, UiReport
from dwd.wire.admin.parameters import command_line
from dwd.wire.admin.protocol import ADMIN_PROTOCOL, Failed, failed
from dwd.wire.admin.regions import REGION_TOKEN
from dwd.wire.admin.registry import (
    COMMANDS_BY_NAME,
    STOP,
    VERSION,
    schedulable,
)
from dwd.wire.admin.remedies import HELP
from dwd.wire.admin.reports import Report, StatusReport, StopReport, VersionReport
from dwd.wire.admin.schedules import SCHEDULE_ADD, ScheduleAddRequest
from dwd.wire.admin.slo import RenderedSloReport

OK: Final = 0
FINDINGS: Final = 1
USAGE: Final = 2
REFUSED: Final = 3
NOT_RUNNING: Final = 5

_EXIT_CODES: Final[Mapping[str, int]] = {
    Usage.code: USAGE,
    NotRunning.code: NOT_RUNNING,
    Unreachable.code: NOT_RUNNING,
    "bug": BUG,
}
_EPILOG: Final = """\
The same verbs and flags work everywhere: ls (or list), add (or create),
rm (or remove, delete), --expires and --reason.

exit codes:
  0   success
  1   completed, but problems were found (fsck, scrub)
  2   usage error
  3   request refused; nothing was changed
  4   disk, file or daemon failure
  5   the daemon is not running or not responding
  70  internal error (a bug)
With --json, every result is one JSON object on stdout. Errors are {"error": {"code", "message", "remedy", "fault"}}.
Data directory: --data, otherwise $DWFS_DATA, otherwise ~/.local/share/dwfs.
"""
_SERVE: Final = "serve"  # not an admin command: it starts the daemon that handles them
_STOP_S_MAX: Final = 60.0
_ONCE_COLUMNS: Final = 120  # width of non-interactive output


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    if arguments is None:
        arguments = sys.argv[1:]
        sys.excepthook = end_with_bug
    as_json = "--json" in arguments  # also applies to errors raised while parsing the arguments

    def fail(error: DwError) -> int:
        return _fail(failed(error), as_json=as_json)

    return run_command("dwd", partial(_run, arguments, as_json=as_json), fail)


def _run(arguments: Sequence[str], *, as_json: bool) -> int:
    parser = build_parser(arguments[0] if arguments else "")
    parsed = parser.parse_args(arguments)
    if parsed.verb == COMPLETION:
        print_completion(parser, parsed)
        return OK
    data = user_path(parsed.data) if parsed.data else default_data()
    if parsed.verb == _SERVE:
        ended = parsed.run(parsed, data)
        return ended if isinstance(ended, int) else _show(ended, as_json=as_json)
    command = COMMANDS_BY_NAME[parsed.verb]
    return _run_command(command, parsed, data, as_json=as_json)


def _perform(invocation: Invocation) -> Report | Failed:
    """Run a command. Warn about the key that it has accepted, or name its help in the remedy for a failure."""
    try:
        result = performer_of(invocation.command)(invocation)
    except Refusal as error:
        result = failed(error)
    if isinstance(result, Failed):
        remedy = result.remedy.replace(HELP, f"`dwd {invocation.command.name} --help`")
        return msgspec.structs.replace(result, remedy=remedy)
    _warn_about_key(invocation.request)
    return result


def _warn_about_key(request: Request) -> None:
    if isinstance(request, KeyOptions):
        from dwd.system.host.key_source import source_of  # noqa: PLC0415 - slow to import

        if (source := source_of(request)) is not None:
            with suppress(OSError):  # the command has succeeded regardless
                print_warnings(console(stderr=True), source.warnings(runs_command=True))


def _run_command(command: AnyAdminCommand, parsed: argparse.Namespace, data: Path, *, as_json: bool) -> int:
    request = resolved_request(command, parsed, data)
    _show_paths(command, request)
    as_json = as_json or (isinstance(request, SqlRequest) and request.format == "json")
    if request.endangers and not parsed.yes:
        refused = _confirm_with_dry_run(Invocation(command, request, data, silent), as_json=as_json)
        if refused is not None:
            return refused
    if command.name == TOP.name and not as_json:
        return _top(Invocation(command, request, data, silent))
    is_silent = as_json or not command.streams
    with nullcontext(silent) if is_silent else progress_bar(console(stderr=True), command.name) as show:
        result = _perform(Invocation(command, request, data, show))
    if isinstance(request, SqlRequest) and isinstance(result, SqlReport) and not as_json:
        with written():
            print_result(result, is_csv=request.format == "csv")
        return OK if result.clean else FINDINGS
    return _show(result, as_json=as_json, wide=parsed.wide)


def _show_paths(command: AnyAdminCommand, request: Request) -> None:
    """Show what a destructive command acts on, even with --yes."""
    if command.audit is AuditClass.DESTRUCTIVE:
        with suppress(OSError):  # the command does not depend on it
            for note in path_notes(command, request):
                print(note, file=sys.stderr)


def _confirm_with_dry_run(invocation: Invocation, *, as_json: bool) -> int | None:
    """Show a dry run and ask for confirmation.

    Return None to proceed, or an exit code if the dry run failed. Raises NotConfirmed.
    """
    command = f"dwd {invocation.command.name}"
    if as_json or not sys.stdin.isatty():
        raise NotConfirmed(
            f"{command} {invocation.request.risk}; cannot prompt for confirmation, so pass --yes to proceed"
        )
    preview = _perform(attrs.evolve(invocation, request=msgspec.structs.replace(invocation.request, dry_run=True)))
    if isinstance(preview, Failed):
        return _fail(preview, as_json=False)
    print_report(console(stderr=True), preview)
    if not confirm(console(stderr=True), f"{command}: type yes to continue"):
        raise NotConfirmed(f"{command}: canceled; nothing was changed")
    return None


def _show(result: Report | Failed, *, as_json: bool, wide: bool = False) -> int:
    if isinstance(result, Failed):
        return _fail(result, as_json=as_json)
    with written():
        if isinstance(result, SbomReport) and result.document:  # already one JSON object
            print(result.document, end="")
        elif as_json:
            print(report_json(result))
        elif isinstance(result, TokenReport | UiReport):  # print only the value, for use in scripts
            print(result.token if isinstance(result, TokenReport) else result.address)
        elif isinstance(result, AlertRulesReport) and result.document is not None:
            print(result.document, end="")
        elif isinstance(result, BackupKeyReport):
            print(result.pem, end="")
        elif isinstance(result, RenderedReport | RenderedSloReport):
            print(result.document, end="")
        elif isinstance(result, StatusReport) and not wide:
            print_status(console(), result)
        else:
            print_report(console(), result, wide=wide)
    return OK if result.clean else FINDINGS


def _fail(failure: Failed, *, as_json: bool) -> int:
    if as_json:
        with written():
            print(failure_json(failure))
    else:
        with suppress(OSError):  # the exit code still reports the failure
            print_failure(console(stderr=True), "dwd", failure)
    return _EXIT_CODES.get(failure.code, FAULT if failure.fault else REFUSED)


def build_parser(first_word: str = "") -> Parser:
    """Build the argument parser. If `first_word` begins a command, leave out the others, which take long to add."""
    parser = Parser(
        prog="dwd",
        description="Run and administer the DataWarehouse FS storage daemon.",
        epilog=_EPILOG,
    )
    parser.tasks, parser.elsewhere = TASKS, ELSEWHERE
    add_version_option(parser)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    matching = {name: command for name, command in COMMANDS_BY_NAME.items() if command.words[0] == first_word}
    if not matching:
        _add_serve(commands)
    add_commands(commands, matching if matching or first_word == _SERVE else COMMANDS_BY_NAME)
    completion = commands.add_parser(COMPLETION, help=COMPLETION_HELP, description=COMPLETION_HELP)
    completion.set_defaults(verb=COMPLETION)
    add_completion_arguments(completion)
    completion.examples = examples_of(COMPLETION)
    return parser


def _add_serve(commands: Commands) -> None:
    from dwd.cli import serve  # noqa: PLC0415 - slow to import

    parser = commands.add_parser(_SERVE, help="run the daemon", description="Run the daemon for a data directory.")
    parser.set_defaults(verb=_SERVE, run=serve.run)
    parser.examples = examples_of(_SERVE)
    add_common(parser)
    serve.add_arguments(parser)


# ---- commands with client-side logic ----


def _version(invocation: Invocation) -> Report | Failed:
    ours = VersionReport(version=program_version(), admin_protocol=ADMIN_PROTOCOL)
    try:
        with open_admin(invocation.data) as connection:
            theirs = connection.call(VERSION, invocation.request, invocation.show)
    except (NotRunning, NotPermitted):
        return ours
    return theirs if isinstance(theirs, Failed) else msgspec.structs.replace(ours, daemon=theirs.version)


def _stop(invocation: Invocation) -> Report | Failed:
    """Ask the daemon to stop and wait for it to exit. Succeeds if no daemon is running."""
    try:
        with open_admin(invocation.data) as connection:
            process = ProcessHandle(connection.pid)
            reply = _request_stop(connection, invocation)
    except NotRunning:
        return StopReport(was_running=False, pid=None)
    if isinstance(reply, Failed):
        return reply
    if not process.wait_ended(_STOP_S_MAX):
        raise Unreachable(f"the daemon (pid {process.pid}) has not exited after {_STOP_S_MAX:.0f} s")
    from dwd.storage.metastore.database_file import read_link  # noqa: PLC0415 - slow to import

    if (link := read_link(invocation.data)) is not None and link.has_unsent:
        raise DatabaseUnavailable(
            f"the daemon has stopped, but its latest changes did not reach the database and exist only in "
            f"{invocation.data}; keep that directory, and start this daemon again before any standby takes over"
        )
    return StopReport(was_running=True, pid=process.pid)


def _request_stop(connection: AdminConnection, invocation: Invocation) -> Report | Failed | None:
    """Send the stop request. Return the reply, or None if the daemon exited before replying."""
    try:
        return connection.call(STOP, invocation.request, invocation.show)
    except Unreachable:
        return None


def _token_create(invocation: Invocation) -> Report | Failed:
    reply = call_daemon(invocation)
    if isinstance(reply, TokenReport) and reply.began_to_listen:
        with suppress(OSError):  # the token was created regardless
            print(f"dwd: this node now listens for peers at {reply.address}", file=sys.stderr)
    return reply


def _top(invocation: Invocation) -> int:
    """Show the overview: continuously on a terminal, otherwise once."""
    from dwd.cli.top import shown, watch  # noqa: PLC0415  # only this command needs it

    screen, request = console(), msgspec.convert(invocation.request, TopRequest)
    with open_admin(invocation.data) as connection:
        if screen.is_terminal and not request.once:
            failure = watch(screen, lambda since: connection.call(TOP, TopRequest(since=since), silent))
            return OK if failure is None else _fail(failure, as_json=False)
        reply = connection.call(TOP, request, silent)
    if isinstance(reply, Failed):
        return _fail(reply, as_json=False)
    with written():
        width = min(screen.width, _ONCE_COLUMNS)
        screen.print(shown(reply, width, None), width=width)
    return OK


def _schedule_add(invocation: Invocation) -> Report | Failed:
    """Check the job's command as if it ran now, and schedule it with its paths resolved."""
    from dwd.cli.job_targets import check_targets  # noqa: PLC0415 - slow to import

    request = msgspec.convert(invocation.request, ScheduleAddRequest)
    try:
        words = shlex.split(request.command[0]) if len(request.command) == 1 else list(request.command)
    except ValueError as error:
        raise Usage(f"cannot parse the command: {error}") from error
    parsed = build_parser().parse_args(words[1:] if words[:1] == ["dwd"] else words)
    command = schedulable(parsed.verb.split())
    if parsed.data:
        raise Usage("give --data before --, as an option of `dwd schedule add`")
    job = resolved_request(command, parsed, invocation.data)
    _show_paths(command, job)
    job.check_repeatable()
    if job.endangers and not parsed.yes:
        raise NotConfirmed(f"dwd {command.name} {job.risk}; add --yes to the scheduled command")
    if not request.no_check and (failure := check_targets(attrs.evolve(invocation, command=command, request=job))):
        return failure
    resolved = msgspec.structs.replace(request, command=command_line(command, job), no_check=False)
    return call_daemon(attrs.evolve(invocation, request=resolved))


_PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    VERSION.name: _version,
    STOP.name: _stop,
    TOKEN_CREATE.name: _token_create,
    REGION_TOKEN.name: _token_create,
    SCHEDULE_ADD.name: _schedule_add,
}
_MODULES: Final = {  # by a command's first word: the module of dwd.cli that has its PERFORMED_HERE
    **{word: word for word in ("audit", "backup", "compliance", "cve", "security", "slo", "upgrade")},
    **dict.fromkeys(("config", "conflict", "debug", "fsck", "init", "join", "key", "metrics"), "offline"),
    **dict.fromkeys(("drill", "runbook"), "drills.commands"),
    **dict.fromkeys(("node", "recover"), "recovery"),
    "health": "upgrade",
    "sbom": "cve",
}


def performer_of(command: AnyAdminCommand) -> Performer:
    """Return the function that runs a command. Importing the code of all commands would double the startup time."""
    module = _MODULES.get(command.words[0])
    loaded: Mapping[str, Performer] = {} if module is None else import_module(f"dwd.cli.{module}").PERFORMED_HERE
    return _PERFORMED_HERE.get(command.name) or loaded.get(command.name, call_daemon)
