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

Run as root. A full run takes about ten minutes. All servers run in a private network namespace that has only the
loopback interface. `bench graph` draws a chart from the JSON results.

The form `PEERS DIR JSON [-- OPTION...]` is also accepted. It ignores PEERS and always includes the last three systems.
"""

import argparse
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

from scripts.benchmarks.command_line import SCRATCH_HELP, comparison_table, exit_on_sigterm, new_parser, write_json
from scripts.benchmarks.deployments import call, mount
from scripts.benchmarks.mount import add_workload_options, check_directory
from scripts.benchmarks.workloads import run_workloads
from tests.mount.empty_file_system import mounted_empty

# MooseFS and GlusterFS reject 127.0.0.0/8, so the loopback interface of the namespace gets a second address.
ADDRESS = "10.99.0.1"
CLONE_NEWNET = 0x40000000
MOUNT_TIMEOUT_S = 30
STOP_TIMEOUT_S = 20
WORKLOAD_TIMEOUT_S = 1500
OWN_SYSTEMS = ("dwfs", "dwfs-none", "empty")
GROUPS_WITHOUT_DATA = ("small", "tree", "stream")  # these do not verify the data that they read
REQUIRED_PROGRAMS = {
    "juicefs": ("juicefs", "redis-server"),
    "moosefs": ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal"),
    "glusterfs": ("glusterd", "gluster", "mount.glusterfs"),
}


def run(*argv: object, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command; show its output only if it fails."""
    words = [str(word) for word in argv]
    done = subprocess.run(words, check=False, capture_output=True, text=True)
    if check and done.returncode:
        raise SystemExit(f"bench peers: {' '.join(words)} failed:\n{done.stdout}{done.stderr}")
    return done


def weed_path() -> Path:
    """Return the location of the SeaweedFS executable in the user's cache directory."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute()
    return cache / "dwfs-peers" / "seaweedfs" / "bin" / "weed"


def install_seaweedfs() -> None:
    """Install SeaweedFS from conda-forge, unless it is already in the cache."""
    if weed_path().exists():
        return
    if not shutil.which("micromamba"):
        raise SystemExit(
            "bench peers: micromamba is required to install SeaweedFS from conda-forge, but it is not on PATH; "
            "install it, or select other systems with --peer"
        )
    prefix = weed_path().parents[1]
    print(f"bench peers: installing SeaweedFS in {prefix}", file=sys.stderr, flush=True)
    run("micromamba", "create", "--yes", "--prefix", prefix, "--override-channels", "-c", "conda-forge", "seaweedfs")


def isolate_network() -> None:
    """Move this process, and so its future children, to a network namespace with only a loopback interface."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        reason = os.strerror(ctypes.get_errno())
        raise SystemExit(f"bench peers: cannot create a network namespace (root is required): {reason}")
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{ADDRESS}/24", "dev", "lo")


@contextmanager
def process(log: Path, *argv: object) -> Iterator[None]:
    """Run a background process; terminate its process group on exit."""
    with log.open("wb") as output:
        words = [str(word) for word in argv]
        child = subprocess.Popen(words, stdout=output, stderr=output, cwd=log.parent, start_new_session=True)
    try:
        yield
    except SystemExit:
        print(f"bench peers: end of {log.name}:\n{log.read_text(errors='replace')[-2000:]}", file=sys.stderr)
        raise
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGTERM)
        try:
            child.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


@contextmanager
def mounted(path: Path) -> Iterator[Path]:
    """Wait until `path` is a mount point; unmount it on exit."""
    deadline = time.monotonic() + MOUNT_TIMEOUT_S
    while not os.path.ismount(path):
        if time.monotonic() > deadline:
            raise SystemExit(f"bench peers: {path} was not mounted within {MOUNT_TIMEOUT_S} s")
        time.sleep(0.2)
    try:
        yield path
    finally:
        for _ in range(20):  # the client may still be flushing
            if run("umount", path, check=False).returncode == 0:
                break
            time.sleep(0.5)
        else:
            run("umount", "--lazy", path, check=False)


def directories(work: Path, *names: str) -> list[Path]:
    """Create subdirectories of `work` and return them."""
    for name in names:
        (work / name).mkdir()
    return [work / name for name in names]


@contextmanager
def juicefs(work: Path) -> Iterator[Path]:
    """Mount JuiceFS with metadata in Redis (append-only file, synced once per second) and data in local files."""
    (path,) = directories(work, "mnt")
    url = "redis://127.0.0.1:6399/1"
    redis = ("redis-server", "--bind", "127.0.0.1", "--port", 6399, "--appendonly", "yes", "--dir", work)
    client = ("juicefs", "mount", "--no-usage-report", "--cache-dir", work / "cache", url, path)
    with process(work / "redis.log", *redis):
        time.sleep(1)
        run("juicefs", "format", "--storage", "file", "--bucket", f"{work}/data/", "--trash-days", 0, url, "peer")
        with process(work / "mount.log", *client), mounted(path):
            yield path


@contextmanager
def seaweedfs(work: Path) -> Iterator[Path]:
    """Mount SeaweedFS with the master, the volume server and the filer in one process."""
    path, data, cache = directories(work, "mnt", "data", "cache")
    server = ["server", f"-dir={data}", "-filer", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    server += ["-volume.max=20", "-master.volumeSizeLimitMB=1024", f"-filer.localSocket={work}/filer.sock"]
    client = ["mount", "-filer=127.0.0.1:8888", f"-dir={path}", f"-cacheDir={cache}", f"-localSocket={work}/mount.sock"]
    with process(work / "server.log", weed_path(), *server):
        time.sleep(20)  # the master assigns no volumes until it has elected itself
        with process(work / "mount.log", weed_path(), *client), mounted(path):
            yield path


@contextmanager
def moosefs(work: Path) -> Iterator[Path]:
    """Mount MooseFS with one master, two chunk servers and a replication goal of 2."""
    path, master = directories(work, "mnt", "master")
    packaged = run("dpkg", "--listfiles", "moosefs-master").stdout.splitlines()
    template = next((name for name in packaged if "metadata.mfs.empty" in name), "/var/lib/mfs/metadata.mfs.empty")
    shutil.copy(template, master / "metadata.mfs")
    (work / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n", encoding="utf-8")
    with ExitStack() as stack:

        def start(program: str, data: Path, **settings: object) -> None:
            config = data.with_suffix(".cfg")
            settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": data}
            config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()), encoding="utf-8")
            run(program, "-c", config, "start")
            stack.callback(run, program, "-c", config, "stop", check=False)

        start("mfsmaster", master, EXPORTS_FILENAME=work / "exports")
        time.sleep(2)
        for i in (1, 2):
            data, disk = directories(work, f"cs{i}", f"hd{i}")
            (disks := work / f"hdd{i}").write_text(f"{disk}\n", encoding="utf-8")
            start("mfschunkserver", data, HDD_CONF_FILENAME=disks, MASTER_HOST=ADDRESS, CSSERV_LISTEN_PORT=9430 + i)
        time.sleep(5)
        run("mfsmount", path, "-H", ADDRESS)
        with mounted(path):
            run("mfssetgoal", "-r", 2, path)
            yield path


@contextmanager
def glusterfs(work: Path) -> Iterator[Path]:
    """Mount a dispersed (erasure-coded) GlusterFS volume, 4+2 on six bricks."""
    path, *bricks = directories(work, "mnt", *(f"brick{i}" for i in range(6)))
    volume, name = ("gluster", "--mode=script", "volume"), f"bench-{os.getpid()}"
    with process(work / "glusterd.out", "glusterd", "-N", "--log-file", work / "glusterd.log"), ExitStack() as stack:
        time.sleep(5)
        run(*volume, "create", name, "disperse", 6, "redundancy", 2, *(f"{ADDRESS}:{one}" for one in bricks), "force")
        stack.callback(run, *volume, "delete", name, check=False)
        stack.callback(run, *volume, "stop", name, "force", check=False)
        run(*volume, "start", name)
        time.sleep(4)
        run("mount", "-t", "glusterfs", f"{ADDRESS}:/{name}", path)
        with mounted(path):
            yield path


@contextmanager
def dwfs(work: Path, bricks: int, protection: str) -> Iterator[Path]:
    """Mount a new single-node dwfs volume."""
    with ExitStack() as stack:
        stack.callback(call, "dwd", "stop", "--data", work / "data", check=False)
        yield mount(stack, work / "data", work / "mnt", "--bricks", bricks, "--protection", protection)


SYSTEMS: dict[str, Callable[[Path], AbstractContextManager[Path]]] = {
    "native": nullcontext,
    "juicefs": juicefs,
    "seaweedfs": seaweedfs,
    "moosefs": moosefs,
    "glusterfs": glusterfs,
    "dwfs": lambda work: dwfs(work, 6, "4+2"),
    "dwfs-none": lambda work: dwfs(work, 1, "None"),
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
