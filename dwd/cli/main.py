"""The `dwd` command line: `dwd serve`, plus the admin commands generated from the command registry.

Every admin command has the form `dwd <command> [--data DIR] [--json]`. Reports go to stdout and errors to stderr; with
--json, either is a single object on stdout. Exit codes are stable (docs/reference/errors.md). An exception that is
neither a `Refusal` nor a `Fault` is a bug: it prints a traceback and exits with 70.
"""

import argparse
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.cli import audit, backup, compliance, cve, recovery, security, slo, upgrade
from dwd.cli.admin_client import AdminConnection, NotRunning, ProcessHandle, open_admin
from dwd.cli.arguments import NotConfirmed, Parser, Usage, add_commands, add_common, request_of
from dwd.cli.daemonize import start_background
from dwd.cli.drills import commands as drills
from dwd.cli.invocation import Invocation, Performer, call_daemon
from dwd.cli.render import confirm, console, print_failure, print_report, print_warnings, progress_bar, report_json
from dwd.cli.sql import print_result
from dwd.cli.status import print_status
from dwd.daemon.config import ServeOptions, default_data, with_config
from dwd.model.buckets import bucket_url, is_url, split_bricks
from dwd.model.database_url import METADATA_HELP, METADATA_VARIABLE, database_url
from dwd.model.errors import DatabaseUnavailable, DwError, NotPermitted, Standby, Unreachable
from dwd.model.escaping import read_name, shown_name
from dwd.model.segment_settings import parse_compression
from dwd.model.tiers import Availability, Tier, parse_availability, parse_tier
from dwd.system.host.cli_exit import BUG, FAULT, end_with_bug, failure_json, run_command, written
from dwd.system.host.completion import (
    COMPLETION,
    COMPLETION_HELP,
    add_completion_arguments,
    add_version_option,
    print_completion,
)
from dwd.system.host.fast_import import loading
from dwd.system.host.key_source import add_encryption_options, encryption_arguments, key_source, source_of
from dwd.system.host.mountinfo import path_in_volume
from dwd.system.host.user_files import expand_tilde, user_path
from dwd.system.host.version import program_version
from dwd.wire.admin.alerts import AlertRulesReport
from dwd.wire.admin.backup import BackupKeyReport
from dwd.wire.admin.catalog import SqlReport, SqlRequest
from dwd.wire.admin.cluster import INIT, JOIN, TOKEN_CREATE, InitRequest, NodeJoinRequest, TokenReport
from dwd.wire.admin.command import PathKind
from dwd.wire.admin.compliance import RenderedReport
from dwd.wire.admin.cve import SbomReport
from dwd.wire.admin.debug import DEBUG_BUNDLE, DebugBundleRequest
from dwd.wire.admin.keys import CONFLICT_EXTRACT, ConflictExtractRequest
from dwd.wire.admin.metrics import (
    METRICS_CERTIFICATE,
    METRICS_WRITE,
    MetricsCertificateRequest,
    MetricsWriteReport,
    MetricsWriteRequest,
)
from dwd.wire.admin.overview import TOP, TopRequest, UiReport
from dwd.wire.admin.parameters import command_line
from dwd.wire.admin.protocol import ADMIN_PROTOCOL, Failed, Progress, failed
from dwd.wire.admin.regions import REGION_TOKEN
from dwd.wire.admin.registry import (
    COMMANDS_BY_NAME,
    CONFIG_CHECK,
    FSCK,
    STATUS,
    STOP,
    VERSION,
    FsckRequest,
    StatusRequest,
    schedulable,
)
from dwd.wire.admin.reports import Report, StartReport, StatusReport, StopReport, VersionReport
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
_START_S_MAX: Final = 120.0
_START_POLL_S: Final = 0.05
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
        return _serve(parsed, data, as_json=as_json)
    command = COMMANDS_BY_NAME[parsed.verb]
    perform = _PERFORMED_HERE.get(command.name, call_daemon)
    request = request_of(command, parsed, partial(_complete, data))
    as_json = as_json or (isinstance(request, SqlRequest) and request.format == "json")
    if request.endangers and not parsed.yes:
        refused = _confirm_with_dry_run(perform, Invocation(command, request, data, _silent), as_json=as_json)
        if refused is not None:
            return refused
    if command.name == TOP.name and not as_json:
        return _top(Invocation(command, request, data, _silent))
    is_silent = as_json or not command.streams
    with nullcontext(_silent) if is_silent else progress_bar(console(stderr=True), command.name) as show:
        result = perform(Invocation(command, request, data, show))
    if isinstance(request, SqlRequest) and isinstance(result, SqlReport) and not as_json:
        with written():
            print_result(result, is_csv=request.format == "csv")
        return OK if result.clean else FINDINGS
    return _show(result, as_json=as_json, wide=parsed.wide)


def _complete(data: Path, kind: PathKind, typed: str) -> str:
    """Resolve a path argument to the form that the daemon expects. Raises Usage."""
    raw = os.fsencode(expand_tilde(typed))
    if kind is not PathKind.VOLUME and not typed:
        raise Usage("a path must not be empty")
    if kind is PathKind.TARGET and (typed == "-" or "://" in typed):
        return shown_name(raw)
    if kind is PathKind.BRICK and is_url(typed):
        return shown_name(os.fsencode(bucket_url(typed)))  # a URL with credentials must not reach the audit log
    if kind is not PathKind.VOLUME:
        return shown_name(os.path.abspath(raw))
    with open_admin(data) as connection:
        status = connection.call(STATUS, StatusRequest(), _silent)
    labels = () if isinstance(status, Failed) else (mount.label for mount in status.mounts)
    found = path_in_volume(raw, [read_name(label) for label in labels])
    if found is None and not raw.startswith(b"/"):
        raise Usage(
            f"{shown_name(raw)} is not inside a mount of this volume; start with / to give a path from the volume root"
        )
    return shown_name(raw if found is None else found)


def _confirm_with_dry_run(perform: Performer, invocation: Invocation, *, as_json: bool) -> int | None:
    """Show a dry run and ask for confirmation.

    Return None to proceed, or an exit code if the dry run failed. Raises NotConfirmed.
    """
    command = f"dwd {invocation.command.name}"
    if as_json or not sys.stdin.isatty():
        raise NotConfirmed(
            f"{command} {invocation.request.risk}; cannot prompt for confirmation, so pass --yes to proceed"
        )
    preview = perform(attrs.evolve(invocation, request=msgspec.structs.replace(invocation.request, dry_run=True)))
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
    add_version_option(parser)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    serve = commands.add_parser(_SERVE, help="run the daemon", description="Run the daemon for a data directory.")
    serve.set_defaults(verb=_SERVE)
    add_common(serve)
    bricks = serve.add_mutually_exclusive_group()
    bricks.add_argument(
        "--bricks", type=int, metavar="N", help="for a new volume: number of bricks to create in the data directory"
    )
    bricks.add_argument(
        "--brick",
        action="append",
        metavar="DIR",
        help="for a new volume: a brick directory (repeat for each brick), or s3://BUCKET/PREFIX",
    )
    serve.add_argument(
        "--protection", metavar="P", help="for a new volume: protection mode (None, Replica2, Replica3, 4+2, ...)"
    )
    serve.add_argument("--metadata", metavar="URL", help=METADATA_HELP)
    add_encryption_options(serve)
    serve.add_argument("--tier", metavar="T", help=f"for a new volume: tier ({', '.join(Tier)})")
    serve.add_argument(
        "--availability", metavar="A", help=f"for a new volume: availability level ({', '.join(Availability)})"
    )
    serve.add_argument(
        "--metadata-mirrors", type=int, metavar="N", help="mirror the metadata on N bricks, even if they share a device"
    )
    serve.add_argument(
        "--metrics-listen",
        metavar="HOST:PORT",
        help="address on which to serve /metrics, or off (default: a loopback port)",
    )
    serve.add_argument(
        "--log-format", choices=["console", "json"], help="human-readable lines (default) or JSON objects"
    )
    serve.add_argument(
        "--require-fips", action="store_true", help="fail unless every cryptographic library in use is in FIPS mode"
    )
    serve.add_argument("--existing", action="store_true", help="fail instead of creating a new volume")
    serve.add_argument(
        "--background",
        action="store_true",
        help="run in the background and return once the daemon is serving; logs go to DATA/dwd.log",
    )
    matching = {name: command for name, command in COMMANDS_BY_NAME.items() if command.words[0] == first_word}
    add_commands(commands, matching if matching or first_word == _SERVE else COMMANDS_BY_NAME)
    completion = commands.add_parser(COMPLETION, help=COMPLETION_HELP, description=COMPLETION_HELP)
    completion.set_defaults(verb=COMPLETION)
    add_completion_arguments(completion)
    return parser


# ---- serve ----


def _serve(parsed: argparse.Namespace, data: Path, *, as_json: bool) -> int:
    directories, bucket = split_bricks(parsed.brick or ())
    inherited = os.environ.pop(METADATA_VARIABLE, None)  # scheduled jobs and drills must not inherit it
    database = parsed.metadata or inherited
    given = ServeOptions(
        data=data,
        bricks=parsed.bricks,
        brick_paths=tuple(map(user_path, directories)),
        bucket=bucket,
        metadata=database_url(database) if database else None,
        key=key_source(parsed.key_file, parsed.key_command),
        compresses=parse_compression(parsed.compression),
        protection=parsed.protection,
        tier=parse_tier(parsed.tier) if parsed.tier else None,
        availability=parse_availability(parsed.availability) if parsed.availability else None,
        metadata_mirrors=parsed.metadata_mirrors,
        existing=parsed.existing,
        metrics_listen=parsed.metrics_listen,
        log_format=parsed.log_format,
        require_fips=parsed.require_fips,
    )
    options = with_config(given)  # validate before anything is created
    if parsed.background:
        started = _serve_in_background(attrs.evolve(given, data=options.data))
        if isinstance(started, StartReport) and not as_json:
            with suppress(OSError):  # the daemon is serving regardless
                print_warnings(console(stderr=True), started.problems)
        return _show(started, as_json=as_json)
    with loading(collects=True):
        from dwd.daemon.app import serve  # noqa: PLC0415  # importing the daemon takes longer than most commands

    return serve(options)


def _serve_in_background(options: ServeOptions) -> StartReport | Failed:
    """Start the daemon in the background and wait until it serves.

    `options` holds only the command-line settings. The daemon reads the configuration file itself, as it does in the
    foreground.
    """
    had_identity = (options.data / "identity").exists()
    if options.metadata is not None:
        os.environ[METADATA_VARIABLE] = options.metadata
    daemon = start_background(options.data, _arguments(options))
    deadline = time.monotonic() + _START_S_MAX
    while time.monotonic() < deadline:
        failure = daemon.failure()
        if failure is not None:
            return failure
        status = _serving(options.data, daemon.pid)
        if status is not None:
            data, log = shown_name(os.fsencode(options.data)), shown_name(os.fsencode(daemon.log))
            if isinstance(status, Failed):
                return StartReport(pid=daemon.pid, data=data, log=log, problems=(status.message,), standby=True)
            created = not had_identity and status.epoch == 1  # otherwise the identity was restored from a mirror
            return StartReport(pid=daemon.pid, data=data, log=log, problems=status.problems, created=created)
        time.sleep(_START_POLL_S)
    raise Unreachable(f"the daemon (pid {daemon.pid}) is not serving after {_START_S_MAX:.0f} s; see {daemon.log}")


def _serving(data: Path, pid: int) -> StatusReport | Failed | None:
    """Return the status of the daemon with this pid, its refusal if it is a standby, or None if it is starting."""
    try:
        with open_admin(data) as connection:
            reply = connection.call(STATUS, StatusRequest(), _silent)
            if isinstance(reply, Failed) and reply.code == Standby.code and connection.pid == pid:
                return reply
    except Unreachable:
        return None
    if isinstance(reply, Failed) or reply.pid != pid or reply.state == "starting":
        return None
    return reply


def _arguments(options: ServeOptions) -> list[str]:
    """Convert options back to command-line arguments."""
    arguments = ["--data", str(options.data)]
    for path in options.brick_paths:
        arguments += ["--brick", str(path.absolute())]
    if options.bucket is not None:
        arguments += ["--brick", options.bucket]
    arguments += encryption_arguments(options.key, compresses=options.compresses)
    if options.require_fips:
        arguments.append("--require-fips")
    valued = attrs.evolve(options, brick_paths=(), bucket=None, metadata=None, require_fips=False)
    for name, text in valued.settings().items():
        arguments += [f"--{name.replace('_', '-')}", text]
    return [*arguments, "--existing"] if options.existing else arguments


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
    from dwd.storage.metastore.database_file import read_link  # noqa: PLC0415 - see _serve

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


def _fsck(invocation: Invocation) -> Report | Failed:
    """Run fsck in the daemon or, if none is running, in this process under the data directory lock."""
    try:
        return call_daemon(invocation)
    except NotRunning:
        from dwd.daemon.app import offline_fsck  # noqa: PLC0415 - see _serve

        request = msgspec.convert(invocation.request, FsckRequest)
        return offline_fsck(with_config(ServeOptions(invocation.data)), request, invocation.show)


def _config_check(invocation: Invocation) -> Report | Failed:
    from dwd.daemon.config_check import check_config  # noqa: PLC0415 - see _serve

    return check_config(with_config(ServeOptions(invocation.data)))


def _init(invocation: Invocation) -> Report | Failed:
    with loading():
        from dwd.cli import init_join  # noqa: PLC0415 - see _serve

    request = msgspec.convert(invocation.request, InitRequest)
    directories, bucket = split_bricks(request.brick)
    given = ServeOptions(
        invocation.data,
        brick_paths=tuple(map(user_path, directories)),
        bucket=bucket,
        key=source_of(request),
        compresses=parse_compression(request.compression),
        protection=request.protection or None,
        tier=parse_tier(request.tier) if request.tier else None,
        availability=parse_availability(request.availability) if request.availability else None,
    )
    return init_join.init(with_config(given), request)


def _join(invocation: Invocation) -> Report | Failed:
    with loading():
        from dwd.cli import init_join  # noqa: PLC0415 - see _serve

    request = msgspec.convert(invocation.request, NodeJoinRequest)
    return init_join.join(invocation.data.absolute(), [user_path(path).absolute() for path in request.brick], request)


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
            failure = watch(screen, lambda since: connection.call(TOP, TopRequest(since=since), _silent))
            return OK if failure is None else _fail(failure, as_json=False)
        reply = connection.call(TOP, request, _silent)
    if isinstance(reply, Failed):
        return _fail(reply, as_json=False)
    with written():
        width = min(screen.width, _ONCE_COLUMNS)
        screen.print(shown(reply, width, None), width=width)
    return OK


def _metrics_write(invocation: Invocation) -> Report | Failed:
    from dwd.monitoring.io.dashboard_export import write_monitoring_files  # noqa: PLC0415 - see _serve

    request = msgspec.convert(invocation.request, MetricsWriteRequest)
    written = write_monitoring_files(Path(os.fsdecode(read_name(request.folder))))
    return MetricsWriteReport(files=tuple(shown_name(os.fsencode(path)) for path in written))


def _metrics_certificate(invocation: Invocation) -> Report | Failed:
    from dwd.cli.init_join import certify_reader  # noqa: PLC0415 - see _serve

    request = msgspec.convert(invocation.request, MetricsCertificateRequest)
    return certify_reader(invocation.data.absolute(), Path(os.fsdecode(read_name(request.folder))))


def _debug_bundle(invocation: Invocation) -> Report | Failed:
    from dwd.cli.support_bundle import make_bundle  # noqa: PLC0415 - see _serve

    return make_bundle(invocation.data.absolute(), msgspec.convert(invocation.request, DebugBundleRequest))


def _conflict_extract(invocation: Invocation) -> Report | Failed:
    from dwd.cli.conflict_extract import extract  # noqa: PLC0415 - see _serve

    return extract(invocation.data.absolute(), msgspec.convert(invocation.request, ConflictExtractRequest))


def _schedule_add(invocation: Invocation) -> Report | Failed:
    """Check the job's command as if it ran now, and schedule it with its paths resolved."""
    request = msgspec.convert(invocation.request, ScheduleAddRequest)
    try:
        words = shlex.split(request.command[0]) if len(request.command) == 1 else list(request.command)
    except ValueError as error:
        raise Usage(f"cannot parse the command: {error}") from error
    parsed = build_parser().parse_args(words[1:] if words[:1] == ["dwd"] else words)
    command = schedulable(parsed.verb.split())
    if parsed.data:
        raise Usage("give --data before --, as an option of `dwd schedule add`")
    job = request_of(command, parsed, partial(_complete, invocation.data))
    job.check_repeatable()
    if job.endangers and not parsed.yes:
        raise NotConfirmed(f"dwd {command.name} {job.risk}; add --yes to the scheduled command")
    resolved = msgspec.structs.replace(request, command=command_line(command, job))
    return call_daemon(attrs.evolve(invocation, request=resolved))


_PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    VERSION.name: _version,
    STOP.name: _stop,
    FSCK.name: _fsck,
    CONFIG_CHECK.name: _config_check,
    INIT.name: _init,
    JOIN.name: _join,
    TOKEN_CREATE.name: _token_create,
    REGION_TOKEN.name: _token_create,
    METRICS_WRITE.name: _metrics_write,
    METRICS_CERTIFICATE.name: _metrics_certificate,
    DEBUG_BUNDLE.name: _debug_bundle,
    CONFLICT_EXTRACT.name: _conflict_extract,
    SCHEDULE_ADD.name: _schedule_add,
    **audit.PERFORMED_HERE,
    **backup.PERFORMED_HERE,
    **cve.PERFORMED_HERE,
    **compliance.PERFORMED_HERE,
    **slo.PERFORMED_HERE,
    **drills.PERFORMED_HERE,
    **recovery.PERFORMED_HERE,
    **security.PERFORMED_HERE,
    **upgrade.PERFORMED_HERE,
}


def _silent(_: Progress) -> None:
    """Discard progress updates."""
