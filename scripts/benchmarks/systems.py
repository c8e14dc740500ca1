"""Start and stop the file systems that `bench jobs`, `bench compare` and `bench peers` measure.

A system is a context manager that takes a working directory and the mount points. It creates the volume on first use
and reopens it afterwards. Leaving it stops every process and removes the disk caches, so each entry starts cold.
"""

import ctypes
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import TypeAlias, TypeVar

from scripts.benchmarks.deployments import COMMAND_TIMEOUT_S, call, create_node

T = TypeVar("T")
System: TypeAlias = Callable[[Path, Sequence[Path]], AbstractContextManager[None]]

# MooseFS and GlusterFS reject 127.0.0.0/8, so the loopback interface of the namespace gets a second address.
ADDRESS = "10.99.0.1"
CLONE_NEWNET = 0x40000000
START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 20
POLL_S = 0.05
REQUIRED_PROGRAMS = {
    "juicefs": ("juicefs", "redis-server", "redis-cli"),
    "moosefs": ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal"),
    "glusterfs": ("glusterd", "gluster", "mount.glusterfs"),
}


def run(
    *argv: object, check: bool = True, timeout: float | None = COMMAND_TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a command; show its output only if it fails."""
    words = [str(word) for word in argv]
    done = subprocess.run(words, check=False, capture_output=True, text=True, timeout=timeout)
    if check and done.returncode:
        raise SystemExit(f"bench: {' '.join(words)} failed:\n{done.stdout}{done.stderr}")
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
            "bench: micromamba is required to install SeaweedFS from conda-forge, but it is not on PATH; "
            "install it, or select other systems with --peer"
        )
    prefix = weed_path().parents[1]
    print(f"bench: installing SeaweedFS in {prefix}", file=sys.stderr, flush=True)
    source = ("--override-channels", "-c", "conda-forge")
    run("micromamba", "create", "--yes", "--prefix", prefix, *source, "seaweedfs", timeout=None)


def isolate_network() -> None:
    """Move this process, and so its future children, to a network namespace with only a loopback interface."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        reason = os.strerror(ctypes.get_errno())
        raise SystemExit(f"bench: cannot create a network namespace (root is required): {reason}")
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
        print(f"bench: end of {log.name}:\n{log.read_text(errors='replace')[-2000:]}", file=sys.stderr)
        raise
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGTERM)
        try:
            child.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


def wait_for(condition: Callable[[], T], description: str) -> T:
    """Poll until the condition returns a true value, and return that; exit after START_TIMEOUT_S."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise SystemExit(f"bench: waited {START_TIMEOUT_S} s for {description}")
        time.sleep(POLL_S)
    return result


def succeeds(*argv: object) -> bool:
    """Run a command and return whether its exit status is 0."""
    return run(*argv, check=False).returncode == 0


@contextmanager
def mounted(path: Path) -> Iterator[Path]:
    """Wait until `path` is a mount point; unmount it on exit."""
    wait_for(lambda: os.path.ismount(path), f"a mount at {path}")
    try:
        yield path
    finally:
        for _ in range(20):  # the client may still be flushing
            if succeeds("umount", path):
                break
            time.sleep(0.5)
        else:
            run("umount", "--lazy", path, check=False)


def directories(work: Path, *names: str) -> list[Path]:
    """Create subdirectories of `work`, unless they exist, and return them."""
    for name in names:
        (work / name).mkdir(exist_ok=True)
    return [work / name for name in names]


@contextmanager
def disk_cache(path: Path) -> Iterator[Path]:
    """Yield an empty cache directory for the mount at `path`; remove it on exit."""
    cache = path.with_suffix(".cache")
    cache.mkdir()
    try:
        yield cache
    finally:
        shutil.rmtree(cache)


@contextmanager
def juicefs(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount JuiceFS with metadata in Redis (append-only file, synced once per second) and data in local files."""
    url = "redis://127.0.0.1:6399/1"
    redis = ("redis-server", "--bind", "127.0.0.1", "--port", 6399, "--appendonly", "yes", "--dir", work)
    with process(work / "redis.log", *redis), ExitStack() as stack:
        wait_for(lambda: "PONG" in run("redis-cli", "-p", 6399, "ping", check=False).stdout, "Redis")
        if not (work / "data").exists():
            run("juicefs", "format", "--storage", "file", "--bucket", f"{work}/data/", "--trash-days", 0, url, "peer")
        for path in paths:
            client = ("juicefs", "mount", "--no-usage-report", "--cache-dir", stack.enter_context(disk_cache(path)))
            stack.enter_context(process(path.with_suffix(".log"), *client, url, path))
            stack.enter_context(mounted(path))
        yield


def serves(port: int, resource: str) -> bool:
    """Return whether a local HTTP server has the resource."""
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=2)) as connection:
        connection.request("GET", resource)
        return connection.getresponse().status == HTTPStatus.OK
    return False


def seaweedfs_master(work: Path) -> AbstractContextManager[None]:
    """Run the SeaweedFS master. It caches neither data nor metadata, and refuses writes for 15 s after each start."""
    (data,) = directories(work, "master")
    master = ["master", f"-mdir={data}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-peers=none", "-telemetry=false"]
    return process(work / "master.log", weed_path(), *master, "-volumeSizeLimitMB=1024")


@contextmanager
def seaweedfs(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount SeaweedFS with the volume server and the filer in one process. `seaweedfs_master` must be running."""
    (data,) = directories(work, "data")
    server = ["server", f"-dir={data}", "-filer", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master=false"]
    server += ["-master.peers=127.0.0.1:9333", "-master.telemetry=false", f"-filer.localSocket={work}/filer.sock"]
    server += ["-volume.max=40", "-volume.preStopSeconds=0"]
    with process(work / "server.log", weed_path(), *server), ExitStack() as stack:
        wait_for(lambda: serves(8888, "/") and serves(9333, "/dir/assign"), "the SeaweedFS server")
        for path in paths:
            client = ["mount", "-filer=127.0.0.1:8888", f"-dir={path}", f"-localSocket={path}.sock"]
            client.append(f"-cacheDir={stack.enter_context(disk_cache(path))}")
            stack.enter_context(process(path.with_suffix(".log"), weed_path(), *client))
            stack.enter_context(mounted(path))
        yield


@contextmanager
def moosefs(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount MooseFS with one master, two chunk servers and a replication goal of 2."""
    is_new = not (work / "master").exists()
    (master,) = directories(work, "master")
    if is_new:
        packaged = run("dpkg", "--listfiles", "moosefs-master").stdout.splitlines()
        template = next((name for name in packaged if "metadata.mfs.empty" in name), "/var/lib/mfs/metadata.mfs.empty")
        shutil.copy(template, master / "metadata.mfs")
    (work / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n", encoding="utf-8")
    with ExitStack() as stack:

        def start(program: str, data: Path, ready: str, **settings: object) -> Callable[[], bool]:
            config, log = data.with_suffix(".cfg"), data.with_suffix(".log")
            settings |= {"WORKING_USER": "root", "WORKING_GROUP": "root", "DATA_PATH": data}
            config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()), encoding="utf-8")
            stack.enter_context(process(log, program, "-f", "-c", config, "start"))
            return lambda: ready in log.read_text(errors="replace")

        wait_for(start("mfsmaster", master, "initialized properly", EXPORTS_FILENAME=work / "exports"), "mfsmaster")
        servers = []
        for i in (1, 2):
            data, disk = directories(work, f"cs{i}", f"hd{i}")
            (disks := work / f"hdd{i}").write_text(f"{disk}\n", encoding="utf-8")
            settings = {"HDD_CONF_FILENAME": disks, "MASTER_HOST": ADDRESS, "CSSERV_LISTEN_PORT": 9430 + i}
            servers.append(start("mfschunkserver", data, "complete", **settings))
        wait_for(lambda: all(has_scanned() for has_scanned in servers), "the MooseFS chunk servers")
        for path in paths:
            run("mfsmount", path, "-H", ADDRESS)
            stack.enter_context(mounted(path))
        both = 1.5 * shutil.disk_usage(work).free  # each chunk server reports the free space of the same disk
        wait_for(lambda: shutil.disk_usage(paths[0]).free > both, "both MooseFS chunk servers to register")
        if is_new:
            run("mfssetgoal", "-r", 2, paths[0])
        yield


def _with_private_directories(replacements: Mapping[str, Path]) -> tuple[str, ...]:
    """Return a command prefix under which the given directories take the place of the machine's."""
    mounts = (shlex.join(("mount", "--bind", str(private), path)) for path, private in replacements.items())
    return "unshare", "--mount", "sh", "-ec", "; ".join((*mounts, 'exec "$@"')), "sh"


@contextmanager
def glusterfs(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount a dispersed (erasure-coded) GlusterFS volume, 4+2 on six bricks. Call `isolate_network` first."""
    is_new = not (work / "state").exists()
    state, logs, sockets, *bricks = directories(work, "state", "logs", "run", *(f"brick{i}" for i in range(6)))
    # Some of these paths are compiled in, and a command must not reach a glusterd that the machine itself runs.
    private = _with_private_directories({"/var/lib/glusterd": state, "/var/log/glusterfs": logs, "/run": sockets})
    volume, name = (*private, "gluster", "--mode=script", "volume"), "bench"
    with process(work / "glusterd.out", *private, "glusterd", "-N"), ExitStack() as stack:
        wait_for(lambda: succeeds(*volume, "list"), "glusterd")
        if is_new:
            run(*volume, "create", name, "disperse", 6, "redundancy", 2, *(f"{ADDRESS}:{b}" for b in bricks), "force")
        stack.callback(run, *volume, "stop", name, "force", check=False)
        run(*volume, "start", name, "force")
        wait_for(lambda: run(*volume, "status", name, "detail").stdout.count(": Y") == len(bricks), "the bricks")
        for path in paths:
            run("mount", "-t", "glusterfs", "-o", f"log-file={path}.log", f"{ADDRESS}:/{name}", path)
            stack.enter_context(mounted(path))
        yield


def call_all(program: str, commands: Iterable[Sequence[object]], *, check: bool = True) -> None:
    """Run several dwd or dwfs commands at the same time."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda arguments: call(program, *arguments, check=check), commands))


@contextmanager
def serving(*nodes: Path) -> Iterator[None]:
    """Run the daemons of existing nodes."""
    try:
        call_all("dwd", (("serve", "--background", "--data", node) for node in nodes))
        yield
    finally:
        call_all("dwd", (("stop", "--data", node) for node in nodes), check=False)


def _client_options(node: Path) -> tuple[object, ...]:
    token_file = node.with_name("token")
    if not token_file.exists():
        user = call("dwd", "user", "add", "bench", "--uid", 0, "--role", "mount", "--json", "--data", node)
        token_file.touch(0o600)
        token_file.write_text(json.loads(user)["token"], encoding="ascii")
    rows = json.loads(call("dwd", "node", "ls", "--json", "--data", node))["nodes"]
    return "--server", next(row["address"] for row in rows if row["name"] == node.name), "--token-file", token_file


@contextmanager
def dwfs_mounts(nodes: Sequence[Path], paths: Sequence[Path], *, is_client_only: bool = False) -> Iterator[None]:
    """Mount each path through the node at the same position."""
    sources = [_client_options(node) if is_client_only else ("--data", node) for node in nodes]
    try:
        call_all("dwfs", (("mount", *source, path) for source, path in zip(sources, paths, strict=False)))
        yield
    finally:
        call_all("dwfs", (("umount", path) for path in paths), check=False)


@contextmanager
def dwfs(
    work: Path, paths: Sequence[Path], bricks: int = 6, protection: str = "4+2", options: str = "defaults"
) -> Iterator[None]:
    """Mount a single-node dwfs volume."""
    data = work / "data"
    with ExitStack() as stack:
        stack.callback(call, "dwd", "stop", "--data", data, check=False)
        stack.callback(call_all, "dwfs", [("umount", path) for path in paths], check=False)
        for path in paths:
            layout = () if data.exists() else ("--bricks", bricks, "--protection", protection)
            call("dwfs", "mount", "--data", data, *layout, "-o", options, path)
        yield


def followers(nodes: Sequence[Path]) -> list[Path]:
    """Return the nodes that do not lead, or nothing unless every node votes and is connected."""
    report = json.loads(call("dwd", "node", "ls", "--json", "--data", nodes[0], check=False) or "{}")
    roles = {node["name"]: node["role"] for node in report.get("nodes", ()) if node["connected"]}
    if sorted(roles.values()) != ["leader", *["voter"] * (len(nodes) - 1)]:
        return []
    return [node for node in nodes if roles[node.name] == "voter"]


def new_key_options(work: Path) -> tuple[str, str]:
    """Create a root key, and return the options that give it to `dwd init` or `dwd join`."""
    (key := work / "key").touch(0o600)
    key.write_bytes(os.urandom(32))
    return "--key-file", str(key)


@contextmanager
def dwfs_cluster(
    work: Path, paths: Sequence[Path], *, is_client_only: bool = False, is_encrypted: bool = False
) -> Iterator[None]:
    """Mount a three-node dwfs volume, with two bricks per node, through the followers."""
    seed, *others = nodes = [work / name for name in ("n1", "n2", "n3")]
    with ExitStack() as stack:
        if seed.exists():
            stack.enter_context(serving(*nodes))
        else:
            key = new_key_options(work) if is_encrypted else ()
            stack.enter_context(serving(create_node(seed, 2, "init", *key)))
            for node in others:
                token = call("dwd", "token", "create", "--data", seed)
                stack.enter_context(serving(create_node(node, 2, "join", "--token", token, *key)))
        with dwfs_mounts(
            wait_for(lambda: followers(nodes), "three voting nodes"), paths, is_client_only=is_client_only
        ):
            yield


@contextmanager
def dwfs_regions(work: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Mount a dwfs volume first in its primary region and then in a replica region."""
    primary, replica = nodes = [work / "east", work / "west"]
    if is_new := not primary.exists():
        for node in nodes:
            create_node(node, 6, "init", "--region", node.name)
    with serving(*nodes):
        if is_new:
            token = call("dwd", "region", "token", "create", "--data", primary)
            call("dwd", "region", "add", "--data", replica, "--token", token)
        with dwfs_mounts(nodes, paths):
            yield
