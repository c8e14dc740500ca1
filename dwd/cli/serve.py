"""`dwd serve`: run the daemon in the foreground or the background."""

import argparse
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

from dwd.cli.admin_client import open_admin
from dwd.cli.arguments import Parser
from dwd.cli.daemonize import start_background
from dwd.cli.invocation import silent
from dwd.cli.render import console, print_warnings
from dwd.daemon.config import ServeOptions, with_config
from dwd.model.buckets import split_bricks
from dwd.model.database_url import METADATA_HELP, METADATA_VARIABLE, database_url
from dwd.model.errors import Standby, Unreachable
from dwd.model.escaping import shown_name
from dwd.model.proxies import TRUSTED_PROXY_HELP
from dwd.model.segment_settings import parse_compression
from dwd.model.tiers import Availability, Tier, parse_availability, parse_tier
from dwd.system.host.fast_import import loading
from dwd.system.host.key_source import add_encryption_options, encryption_arguments, key_source, key_warnings
from dwd.system.host.python_build import require_memory_files
from dwd.system.host.user_files import user_path
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.registry import (
    STATUS,
    StatusRequest,
)
from dwd.wire.admin.reports import StartReport, StatusReport

_START_S_MAX: Final = 120.0
_START_POLL_S: Final = 0.05


def add_arguments(serve: Parser) -> None:
    """Add the options of `dwd serve` to its parser."""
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
    serve.add_argument("--trusted-proxy", action="append", default=[], metavar="ADDRESS", help=TRUSTED_PROXY_HELP)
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


def run(parsed: argparse.Namespace, data: Path) -> int | StartReport | Failed:
    """Run the daemon and return its exit code, or with --background the result of starting it."""
    require_memory_files()  # before --background creates the directory for its log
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
        trusted_proxy=",".join(parsed.trusted_proxy) or None,
        log_format=parsed.log_format,
        require_fips=parsed.require_fips,
    )
    options = with_config(given)  # validate before anything is created
    if parsed.background:
        started = _serve_in_background(attrs.evolve(given, data=options.data))
        if isinstance(started, StartReport) and not parsed.json:
            with suppress(OSError):  # the daemon is serving regardless
                print_warnings(console(stderr=True), started.problems)
        return started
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
            problems = (*status.problems, *key_warnings(options.data, options.key, is_new=created))
            return StartReport(pid=daemon.pid, data=data, log=log, problems=problems, created=created)
        time.sleep(_START_POLL_S)
    raise Unreachable(f"the daemon (pid {daemon.pid}) is not serving after {_START_S_MAX:.0f} s; see {daemon.log}")


def _serving(data: Path, pid: int) -> StatusReport | Failed | None:
    """Return the status of the daemon with this pid, its refusal if it is a standby, or None if it is starting."""
    try:
        with open_admin(data) as connection:
            reply = connection.call(STATUS, StatusRequest(), silent)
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
