"""The command line: `dwfs mount`, `dwfs umount`, `dwfs why-slow`, `dwfs top`, `dwfs version`.

Rules: a report goes to stdout, an error to stderr; with --json both are one object on stdout. Exit
codes are stable (docs/OPERATIONS.md): scripts compare them. An error says what happened, to what, why, and
what to do. Anything that is neither Refusal nor Fault is a bug: a trace, and 70.
"""

import argparse
import importlib.metadata
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from dwd.loading import loading
from dwd.model.duration import parse_duration
from dwd.model.errors import BadConfig, DwError
from dwd.model.protection import parse_protection
from dwd.model.shown import shown_error, shown_name
from dwd.model.tiers import Availability, Tier, parse_availability, parse_tier
from dwd.printing import FAULT, end_with_bug, failure_json, run_command, written
from dwd.wire.admin import Failed
from dwd.wire.remedies import REMEDIES
from dwfs.asking import mounts_of
from dwfs.background import MountFailed, is_fault, mount_in_background
from dwfs.config import VolumeOptions, default_data, parse_options
from dwfs.mounts import MountPoint
from dwfs.preflight import absolute, check_can_mount
from dwfs.starting import warn
from dwfs.top import shown_top, top_live, top_once
from dwfs.unmounting import unmount
from dwfs.why_slow import lines_of, subject_of, why_slow

OK: Final = 0
FOUND: Final = 1  # done, and something is to be said
USAGE: Final = 2
REFUSED: Final = 3

_EPILOG: Final = """\
exit codes:
  0   done
  1   of why-slow: something is slow, and why
  2   the command line cannot be understood
  3   refused: as asked, it cannot be done; asking again gives the same answer
  4   failed: something else failed us, and the message says what; trying again may help
  70  a bug of ours: a trace is on stderr
"""
_OPTIONS: Final = """\
options of -o: ro, noatime, relatime (the default), strictatime, allow_other (the default for root), sync (every
write and change is durable before it returns), timeout=SECONDS (how long to wait for a daemon that does not answer:
30), fsname=NAME, cache_memory=SIZE, cache_dir=DIR, cache_size=SIZE (as above), and dev, suid, exec, nodev, nosuid,
noexec
"""


class _Mounted(msgspec.Struct, frozen=True):
    mountpoint: str
    data: str
    pid: int
    problems: tuple[str, ...]  # of the volume: it is mounted all the same


class _Unmounted(msgspec.Struct, frozen=True):
    mountpoint: str


class _Version(msgspec.Struct, frozen=True):
    version: str


class _Usage(BadConfig):
    """The command line cannot be understood."""

    code = "usage"


class _Parser(argparse.ArgumentParser):
    """Errors are ours to show, as JSON too."""

    def error(self, message: str) -> NoReturn:
        raise _Usage(f"{message}; see {self.prog} --help")


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command; returns its exit code."""
    if argv is None:
        sys.excepthook = end_with_bug
    words = sys.argv[1:] if argv is None else list(argv)
    return run_command("dwfs", partial(_run, words), partial(_show_error, as_json="--json" in words))


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="dwfs",
        description="Mount a DataWarehouse FS volume.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    _add_mount(commands)
    umount = commands.add_parser("umount", help="unmount, when everything that was written is safe")
    umount.add_argument("mountpoint", type=Path, metavar="MOUNTPOINT")
    umount.add_argument("--lazy", action="store_true", help="take it away although it is in use, and do not wait")
    umount.add_argument("--json", action="store_true", help="one JSON object on stdout")
    _add_why_slow(commands)
    _add_top(commands)
    version = commands.add_parser("version", help="show the version")
    version.add_argument("--json", action="store_true", help="one JSON object on stdout")
    return parser


def _add_why_slow(commands: "argparse._SubParsersAction[_Parser]") -> None:
    why = commands.add_parser(
        "why-slow",
        help="name what makes operations slow, with figures, and what to do about it",
        epilog="exit code 1: something is slow; 0: nothing is",
    )
    why.add_argument("where", nargs="?", metavar="PATH|PID", help="only what concerns it; default: every mount")
    why.add_argument("--last", default="5m", metavar="TIME", help="look so far back: 90s, 5m, 2h (default 5m)")
    why.add_argument("--json", action="store_true", help="one JSON object on stdout")


def _add_top(commands: "argparse._SubParsersAction[_Parser]") -> None:
    top = commands.add_parser("top", help="what mounts do, for whom, and what they wait for, live in a terminal")
    top.add_argument("path", nargs="?", metavar="PATH", help="only the mount that it lies on; default: every mount")
    top.add_argument("--json", action="store_true", help="one JSON object on stdout, of one second")


def _add_mount(commands: "argparse._SubParsersAction[_Parser]") -> None:
    mount = commands.add_parser(
        "mount",
        help="mount; the volume and its daemon are made and started if they are not there",
        epilog=_OPTIONS + "\n" + _EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    mount.add_argument("mountpoint", type=Path, metavar="MOUNTPOINT")
    mount.add_argument("--data", type=Path, metavar="DIR", help=f"the volume's folder (default {default_data()})")
    bricks = mount.add_mutually_exclusive_group()
    bricks.add_argument("--bricks", type=int, metavar="N", help="of a new volume: so many, in the data folder (6)")
    bricks.add_argument(
        "--brick", type=Path, action="append", default=[], metavar="DIR", help="of a new volume: a brick; once for each"
    )
    mount.add_argument("--protection", metavar="P", help="of a new volume: None, Replica2, Replica3, 4+2, ... (4+2)")
    mount.add_argument("--tier", metavar="T", help=f"of a new volume: {', '.join(Tier)}")
    mount.add_argument("--availability", metavar="A", help=f"of a new volume: {', '.join(Availability)}")
    mount.add_argument(
        "--metadata-mirrors", type=int, metavar="N", help="mirror the metadata on N bricks, also of one device"
    )
    mount.add_argument("--cache-memory", metavar="SIZE", help="keep so much of what was read in memory (96M)")
    mount.add_argument("--cache-dir", type=Path, metavar="DIR", help="keep what was read on this disk, while mounted")
    mount.add_argument("--cache-size", metavar="SIZE", help="so much of it (1G)")
    mount.add_argument("-o", dest="options", action="append", default=[], metavar="OPT,...", help="see below")
    mount.add_argument("--foreground", action="store_true", help="do not return until it is unmounted; log to stderr")
    mount.add_argument("--ready-fd", type=int, help=argparse.SUPPRESS)
    mount.add_argument("--json", action="store_true", help="one JSON object on stdout")


def _run(words: Sequence[str]) -> int:
    parsed = _parser().parse_args(words)
    if parsed.command == "mount":
        return _mount(parsed)
    if parsed.command == "umount":
        mountpoint = absolute(parsed.mountpoint)
        unmount(mountpoint, lazy=parsed.lazy)
        _show(_Unmounted(_shown(mountpoint)), "", as_json=parsed.json)
        return OK
    if parsed.command == "why-slow":
        answer = why_slow(subject_of(parsed.where), parse_duration(parsed.last))
        _show(answer, "\n".join(lines_of(answer)), as_json=parsed.json)
        return FOUND if answer.slow else OK
    if parsed.command == "top":
        return _top(mounts_of(parsed.path), as_json=parsed.json)
    version = _program_version()
    _show(_Version(version), f"dwfs {version}", as_json=parsed.json)
    return OK


def _top(mounts: Sequence[MountPoint], *, as_json: bool) -> int:
    if sys.stdin.isatty() and sys.stdout.isatty() and not as_json:
        top_live(mounts)
        return OK
    top = top_once(mounts)
    _show(top, "\n".join(shown_top(top)), as_json=as_json)
    return OK


def _mount(parsed: argparse.Namespace) -> int:
    options = parse_options([*_words(parsed.options), *map("=".join, _cache_words(parsed))], is_root=os.getuid() == 0)
    volume = _volume(parsed)
    if parsed.foreground:
        with loading():
            from dwfs.foreground import mount_in_foreground, telling  # noqa: PLC0415 - no other command needs all that

        with telling(parsed.ready_fd):
            mountpoint = check_can_mount(absolute(parsed.mountpoint), volume, options)
            mount_in_foreground(mountpoint, volume, options, parsed.ready_fd)
        return OK
    mountpoint = check_can_mount(absolute(parsed.mountpoint), volume, options)
    started = mount_in_background(mountpoint, volume.data, _arguments(parsed, volume, mountpoint))
    report = _Mounted(_shown(mountpoint), _shown(volume.data), started.pid, started.problems)
    _show(report, "", as_json=parsed.json)
    if not parsed.json:
        warn(started.problems)
    return OK


def _volume(parsed: argparse.Namespace) -> VolumeOptions:
    if parsed.protection is not None:
        parse_protection(parsed.protection)
    if parsed.bricks is not None and parsed.bricks < 1:
        raise BadConfig(f"--bricks {parsed.bricks}: at least 1")
    data = (parsed.data or default_data()).expanduser().resolve()
    bricks = tuple(path.expanduser().resolve() for path in parsed.brick)
    if parsed.metadata_mirrors is not None and parsed.metadata_mirrors < 0:
        raise BadConfig(f"--metadata-mirrors {parsed.metadata_mirrors}: at least 0")
    return VolumeOptions(
        data,
        parsed.bricks,
        bricks,
        parsed.protection,
        parsed.metadata_mirrors,
        tier=parse_tier(parsed.tier) if parsed.tier else None,
        availability=parse_availability(parsed.availability) if parsed.availability else None,
    )


def _arguments(parsed: argparse.Namespace, volume: VolumeOptions, mountpoint: Path) -> list[str]:
    """The same command for the process in the background, which stands elsewhere."""
    arguments = ["--data", str(volume.data), *volume.shape()]
    for words in parsed.options:
        arguments += ["-o", words]
    arguments += [f"--{name.replace('_', '-')}={value}" for name, value in _cache_words(parsed)]
    return [*arguments, "--", str(mountpoint)]


def _cache_words(parsed: argparse.Namespace) -> list[tuple[str, str]]:
    """Names and values as -o has them. The folder is not looked at: its disk may hang."""
    folder = parsed.cache_dir and str(parsed.cache_dir.expanduser().absolute())
    said = {"cache_memory": parsed.cache_memory, "cache_dir": folder, "cache_size": parsed.cache_size}
    return [(name, value) for name, value in said.items() if value is not None]


def _words(groups: Sequence[str]) -> list[str]:
    return [word for group in groups for word in group.split(",") if word]


def _program_version() -> str:
    try:
        return importlib.metadata.version("datawarehouse-fs")
    except importlib.metadata.PackageNotFoundError:
        return "0+not-installed"  # run from its source folder


def _shown(path: Path) -> str:
    return shown_name(os.fsencode(path))


def _show(report: msgspec.Struct, text: str, *, as_json: bool) -> None:
    with written():
        if as_json:
            print(msgspec.json.encode(report).decode())
        elif text:
            print(text)


def _show_error(error: DwError, *, as_json: bool) -> int:
    code = error.reported if isinstance(error, MountFailed) else error.code
    fault = is_fault(error)
    text = str(error) if isinstance(error, MountFailed) else shown_error(error)
    if as_json:
        with written():
            print(failure_json(Failed(code, text, REMEDIES.get(code, ""), fault)))
    else:
        with suppress(OSError):  # the exit code says it, too
            print(f"dwfs: {text} [{code}]", file=sys.stderr)
    if isinstance(error, _Usage):
        return USAGE
    return FAULT if fault else REFUSED
