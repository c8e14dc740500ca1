"""Run the same workloads on dwfs and on other file systems, one after another on this machine.

Systems:
  native     the underlying file system
  juicefs    metadata in Redis, data in local files; requires juicefs on PATH and the package redis-server
  seaweedfs  one server; installed from conda-forge with micromamba on first use
  moosefs    two copies; requires the packages moosefs-master, moosefs-chunkserver and moosefs-client
  glusterfs  erasure coded, 4+2; requires the packages glusterfs-server and glusterfs-client
  dwfs       erasure coded, 4+2, on six bricks
  dwfs-none  one brick, no redundancy
  empty      a pyfuse3 file system that stores no data, as an upper bound

Each system has one mount and runs once; `bench compare` measures several mounts in interleaved rounds.

Run as root. A full run takes about ten minutes. All servers run in a private network namespace that has only the
loopback interface. `bench graph` draws a chart from the JSON results.

The form `PEERS DIR JSON [-- OPTION...]` is also accepted. It ignores PEERS and always includes the last three systems.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path

from scripts.benchmarks import systems
from scripts.benchmarks.command_line import SCRATCH_HELP, comparison_table, exit_on_sigterm, new_parser, write_json
from scripts.benchmarks.mount import add_workload_options, check_directory
from scripts.benchmarks.systems import REQUIRED_PROGRAMS, install_seaweedfs, isolate_network
from scripts.benchmarks.workloads import run_workloads
from tests.mount.empty_file_system import mounted_empty

WORKLOAD_TIMEOUT_S = 1500
OWN_SYSTEMS = ("dwfs", "dwfs-none", "empty")
GROUPS_WITHOUT_DATA = ("small", "tree", "stream")  # these do not verify the data that they read


@contextmanager
def one_mount(system: systems.System, work: Path) -> Iterator[Path]:
    """Start a system with a single mount and yield the mount point."""
    (path,) = systems.directories(work, "mnt")
    with system(work, [path]):
        yield path


@contextmanager
def seaweedfs(work: Path) -> Iterator[Path]:
    """Start SeaweedFS, including its master, and yield the mount point."""
    with systems.seaweedfs_master(work), one_mount(systems.seaweedfs, work) as path:
        yield path


SYSTEMS: dict[str, Callable[[Path], AbstractContextManager[Path]]] = {
    "native": nullcontext,
    "juicefs": partial(one_mount, systems.juicefs),
    "seaweedfs": seaweedfs,
    "moosefs": partial(one_mount, systems.moosefs),
    "glusterfs": partial(one_mount, systems.glusterfs),
    "dwfs": partial(one_mount, systems.dwfs),
    "dwfs-none": partial(one_mount, partial(systems.dwfs, bricks=1, protection="None")),
    "empty": lambda work: mounted_empty(work / "mnt"),
}


def measure(name: str, directory: Path, args: argparse.Namespace) -> dict[str, float]:
    """Run the workloads on one system. A failure is recorded as the row `failed` and does not end the run."""
    groups = [group for group in args.only if name != "empty" or group in GROUPS_WITHOUT_DATA]
    if not groups:
        return {}
    try:
        return run_workloads(directory, argparse.Namespace(**vars(args) | {"only": groups}), WORKLOAD_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        print(f"bench peers: {name}: {error}", file=sys.stderr)
        return {"failed": 1}


def named_directory(text: str) -> tuple[str, Path]:
    """Parse the argument of --also."""
    name, _, directory = text.partition("=")
    if not (name and directory and Path(directory).is_dir()):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=DIR with an existing directory")
    return name, Path(directory)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = new_parser("peers", __doc__)
    parser.add_argument("paths", metavar="DIR", nargs="*", help=f"{SCRATCH_HELP} (default: $TMPDIR)")
    parser.add_argument("--peer", metavar="NAME", action="append", choices=SYSTEMS, help="repeatable (default: all)")
    parser.add_argument(
        "--also", metavar="NAME=DIR", action="append", type=named_directory, default=[], help="add an existing mount"
    )
    add_workload_options(parser)
    args = parser.parse_args(argv)
    match args.paths:
        case [_, directory, results, *options]:
            args = parser.parse_args([directory, "--json", results, *options])
            args.peer = args.peer and [*args.peer, *OWN_SYSTEMS]
        case [_, _]:
            parser.error("expected at most one directory; use --json for the results file")
        case _:
            pass
    args.directory = Path(args.paths[0] if args.paths else tempfile.gettempdir()).absolute()
    check_directory(parser, args.directory)
    args.peer = list(dict.fromkeys(args.peer or SYSTEMS))
    required = ["ip", *(program for name in args.peer for program in REQUIRED_PROGRAMS.get(name, ()))]
    if missing := [program for program in required if not shutil.which(program)]:
        parser.error(f"not on PATH: {', '.join(missing)}; install them (see --help) or select systems with --peer")
    return args


def main(argv: Sequence[str]) -> int:
    """Measure each system in turn and print the results."""
    args = parse(argv)
    exit_on_sigterm()
    if "seaweedfs" in args.peer:
        install_seaweedfs()
    isolate_network()
    results: dict[str, dict[str, float]] = {}
    for name in args.peer:
        print(f"bench peers: {name}", file=sys.stderr, flush=True)
        with (
            tempfile.TemporaryDirectory(prefix=f"peer-{name}-", dir=args.directory, ignore_cleanup_errors=True) as work,
            SYSTEMS[name](Path(work)) as path,
        ):
            results[name] = measure(name, path, args)
    for name, path in args.also:
        print(f"bench peers: {name}", file=sys.stderr, flush=True)
        results[name] = measure(name, path, args)
    print(comparison_table(results))
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
