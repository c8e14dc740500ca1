"""Measure a cluster of three daemons on this machine, loaded through the mount protocol, and compare it with etcd.

Parts:
  base      TLS round trip, fdatasync and a minimal three-node commit; the baseline for the other parts
  latency   durable creates, one at a time
  creates   pipelined durable creates, on one node and on three
  etcd      the same load on etcd, if it is installed (Debian: etcd-server)
  idle      CPU use of three idle daemons, and of an idle mount after a burst of requests
  catch_up  recovery of a follower that was offline while the others committed
  memory    memory use of the leader under load

Unlike a real cluster, all nodes share one disk and the same CPUs.
"""

import os
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from scripts.benchmarks import bare_commit
from scripts.benchmarks.command_line import (
    MIB,
    SCRATCH_HELP,
    exit_on_sigterm,
    name_list,
    new_parser,
    quantile,
    write_json,
)
from scripts.benchmarks.create_load import Creator, close_creators, create_many, open_creators
from scripts.benchmarks.etcd_load import PutClient, etcd_members, keys_held, put_many
from scripts.benchmarks.labels import label
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import wait_until

NODES = 3
SESSIONS = 8
WINDOW = 64  # creates in flight per session
WARM_UP = 4096
SETTLE_S = 3.0
TICKS_S = os.sysconf("SC_CLK_TCK")
MEMORY_EVERY = 50_000
TIMEOUT_S = 300.0
POLL_S = 0.2
SNAPSHOT_INSTALLED = "has been restored from the snapshot"  # must match the daemon's log message

Row: TypeAlias = tuple[str, float, str, float | None]  # name, value, unit, maximum (minimum for a rate)


@dataclass(frozen=True)
class Scale:
    """The size of a run."""

    creates: int
    window: int  # creates in flight per session
    rounds: int  # sequential operations per latency measurement
    missed_entries: int  # entries that a follower misses
    memory: int  # creates in the memory part
    idle_s: float


class Bench:
    """State shared by the parts of a run: the clusters and the baseline latency."""

    def __init__(self, directory: Path, scale: Scale, etcd: str | None) -> None:
        self.directory = directory
        self.scale = scale
        self.etcd = etcd
        self.clusters: dict[int, Cluster] = {}
        self.base_s = 0.0

    def cluster(self, nodes: int) -> Cluster:
        """Return the cluster with this number of nodes, starting it on first use."""
        if nodes not in self.clusters:
            root = self.directory / f"group-of-{nodes}"
            root.mkdir()
            self.clusters[nodes] = cluster = Cluster(root)
            cluster.begin(nodes)
        return self.clusters[nodes]

    def leader(self, nodes: int) -> Machine:
        """Return the leader of the cluster with this number of nodes."""
        cluster = self.cluster(nodes)
        found = cluster.machines[0] if nodes == 1 else cluster.leader()
        if found is None:
            raise SystemExit("bench cluster: the cluster has no leader")
        return found

    def end(self) -> None:
        """Stop all clusters."""
        for cluster in self.clusters.values():
            for problem in cluster.end():
                print(f"bench cluster: {problem}", file=sys.stderr)


def milliseconds(name: str, samples: Sequence[float], target: float | None = None) -> Iterator[Row]:
    """Yield the median and p99 of latencies given in seconds; `target` is the target for the median."""
    yield f"{name}, median", 1e3 * statistics.median(samples), "ms", target
    yield f"{name}, p99", 1e3 * quantile(samples, 0.99), "ms", None


def base(bench: Bench) -> Iterator[Row]:
    """Measure a round trip and a sync, whose sum is the lower bound for a durable commit."""
    credentials, rounds = bench.leader(NODES).data / "cluster", bench.scale.rounds
    trips, disk = bare_commit.round_trips(credentials, rounds), bare_commit.syncs(bench.directory, rounds)
    bare = bare_commit.commits(credentials, bench.directory, rounds)
    bench.base_s = statistics.median(trips) + statistics.median(disk)
    yield from milliseconds("round trip over TLS", trips)
    yield from milliseconds("fdatasync", disk)
    yield from milliseconds("bare commit of three", bare)
    yield "bare commit / (round trip + fdatasync)", statistics.median(bare) / bench.base_s, "x", None


@contextmanager
def creating(machine: Machine, sessions: int = SESSIONS, *, alone: bool = False) -> Iterator[list[Creator]]:
    """Open sessions to a daemon and warm them up."""
    creators = open_creators(machine.data, sessions, alone=alone)
    create_many(creators, WARM_UP, WINDOW)
    yield creators
    close_creators(creators)


def latency(bench: Bench) -> Iterator[Row]:
    """Measure the latency of sequential creates."""
    with creating(bench.leader(NODES), 1) as (creator,):
        samples = [creator.create_one() for _ in range(bench.scale.rounds)]
    yield from milliseconds("commit of three", samples, 2e3 * bench.base_s if bench.base_s else None)
    if bench.base_s:
        yield "commit / (round trip + fdatasync)", statistics.median(samples) / bench.base_s, "x", 2.0


def creates(bench: Bench) -> Iterator[Row]:
    """Measure the throughput of pipelined durable creates."""
    for nodes, target in ((1, None), (NODES, 10_000.0)):
        machines = [bench.leader(nodes), *bench.cluster(nodes).machines]
        pids = {daemon_pid(machine) for machine in machines}
        with creating(machines[0], alone=nodes == 1) as creators:
            before = cpu_s(pids)
            seconds = create_many(creators, bench.scale.creates, bench.scale.window)
            spent = cpu_s(pids) - before
        yield f"creates, group of {nodes}", bench.scale.creates / seconds, "/s", target
        yield f"CPU of its daemons for one, group of {nodes}", 1e6 * spent / bench.scale.creates, "us", None


def etcd(bench: Bench) -> Iterator[Row]:
    """Measure etcd with the same number of requests in flight."""
    if bench.etcd is None:
        print("bench cluster: etcd is not installed (Debian: etcd-server); use --etcd PATH", file=sys.stderr)
        return
    directory = bench.directory / "etcd"
    directory.mkdir()
    with etcd_members(bench.etcd, directory, NODES) as ports:
        putters = [PutClient(ports[0]) for _ in range(SESSIONS)]
        put_many(putters, WARM_UP, WINDOW)
        samples = [putters[0].put_one() for _ in range(bench.scale.rounds)]
        before = keys_held(ports[0])
        seconds = put_many(putters, bench.scale.creates, bench.scale.window)
        if keys_held(ports[0]) - before < bench.scale.creates:
            raise SystemExit("bench cluster: etcd lost acknowledged keys")
    yield from milliseconds("put of etcd's three", samples)
    if bench.base_s:
        yield "put / (round trip + fdatasync)", statistics.median(samples) / bench.base_s, "x", None
    yield "puts, etcd's three", bench.scale.creates / seconds, "/s", None


def idle(bench: Bench) -> Iterator[Row]:
    """Measure the CPU use of idle daemons, and then of an idle mount."""
    machines = bench.cluster(NODES).machines
    time.sleep(SETTLE_S)
    before = [cpu_s({daemon_pid(machine)}) for machine in machines]
    time.sleep(bench.scale.idle_s)
    used = [cpu_s({daemon_pid(machine)}) - spent for machine, spent in zip(machines, before, strict=True)]
    yield "CPU of three idle daemons together", 100 * sum(used) / bench.scale.idle_s, "%", 3.0
    yield "of the busiest of them", 100 * max(used) / bench.scale.idle_s, "%", None
    yield "idle CPU, mount", 100 * idle_mount_cpu_s(machines[0], bench.scale.idle_s) / bench.scale.idle_s, "%", 1.0


def idle_mount_cpu_s(machine: Machine, idle_s: float) -> float:
    """Return the CPU time that a mount uses in `idle_s` seconds, after a burst of requests has made it poll."""
    path = machine.mount()
    try:
        if machine.mount_pid is None:
            raise SystemExit("bench cluster: the mount has no process")
        for number in range(300):
            (path / f"burst-{number}").write_bytes(b"content")
        time.sleep(SETTLE_S)
        before = cpu_s({machine.mount_pid})
        time.sleep(idle_s)
        return cpu_s({machine.mount_pid}) - before
    finally:
        machine.unmount()


def catch_up(bench: Bench) -> Iterator[Row]:
    """Measure a follower that catches up while commits continue."""
    cluster, leader = bench.cluster(NODES), bench.leader(NODES)
    follower = next(machine for machine in cluster.machines if machine is not leader)
    with creating(leader) as creators:
        baseline = [creators[0].create_one() for _ in range(bench.scale.rounds)]
        follower.stop()
        seconds = create_many(
            creators,
            bench.scale.missed_entries,
            WINDOW,
            progress_reporter("catch_up", leader, bench.scale.missed_entries),
        )
        yield "creates while one of three is away", bench.scale.missed_entries / seconds, "/s", None
        yield "log of the leader then", log_bytes(leader) / MIB, "MiB", None
        yield "snapshots of the leader then", directory_bytes(leader.data / "snapshots") / MIB, "MiB", None
        degraded = [creators[0].create_one() for _ in range(bench.scale.rounds)]
        goal, installed = applied_by(leader), follower.log.count(SNAPSHOT_INSTALLED)
        restarter = threading.Thread(target=restart_follower, args=(follower, goal), daemon=True)
        restarter.start()
        began = time.perf_counter()
        during_catch_up: list[float] = []
        while restarter.is_alive() and time.perf_counter() - began < TIMEOUT_S:
            during_catch_up.append(creators[0].create_one())
        if applied_by(follower) < goal:
            raise SystemExit("bench cluster: the follower did not catch up")
        yield "from its start until it has caught up", time.perf_counter() - began, "s", None
        after = [creators[0].create_one() for _ in range(bench.scale.rounds)]
    yield from milliseconds("commit, quiet", baseline)
    yield from milliseconds("commit, one away", degraded)
    yield from milliseconds("commit, it catches up", during_catch_up)
    yield from milliseconds("commit, afterwards", after)
    yield "p99 while it catches up / quiet", quantile(during_catch_up, 0.99) / quantile(baseline, 0.99), "x", 3.0
    yield "snapshots that it went on from", follower.log.count(SNAPSHOT_INSTALLED) - installed, "", None
    yield "log of the follower", log_bytes(follower) / MIB, "MiB", None
    yield "snapshots of the follower", directory_bytes(follower.data / "snapshots") / MIB, "MiB", None


def memory(bench: Bench) -> Iterator[Row]:
    """Measure the memory use of the leader under load."""
    leader = bench.leader(NODES)
    seen: list[float] = []
    with creating(leader) as creators:
        create_many(creators, bench.scale.memory, WINDOW, progress_reporter("memory", leader, bench.scale.memory, seen))
    half = len(seen) // 2
    yield "memory of the leader, first half, most", max(seen[: half or 1]), "MiB", None
    yield "memory of the leader, second half, most", max(seen[half:]), "MiB", None
    yield "second half / first half", max(seen[half:]) / max(seen[: half or 1]), "x", 1.1


def progress_reporter(part: str, leader: Machine, total: int, seen: list[float] | None = None) -> Callable[[int], None]:
    """Return a callback that periodically prints progress and the leader's memory, log and snapshot sizes."""
    due, began = 0, time.perf_counter()

    def on_progress(done: int) -> None:
        nonlocal due
        if done < due:
            return
        due = done + min(MEMORY_EVERY, max(1, total // 4))
        resident = resident_mib(daemon_pid(leader))
        if seen is not None:
            seen.append(resident)
        log, snapshots = log_bytes(leader) / MIB, directory_bytes(leader.data / "snapshots") / MIB
        line = f"{done:9,} entries {time.perf_counter() - began:7.1f} s  memory {resident:6.1f} MiB"
        print(f"bench cluster: {part}: {line}  log {log:6.1f}  snapshots {snapshots:6.1f}", file=sys.stderr, flush=True)

    return on_progress


def daemon_pid(machine: Machine) -> int:
    """Return the process ID of a running daemon."""
    if machine.daemon is None:
        raise SystemExit(f"bench cluster: {machine.name} is not running")
    return machine.daemon.pid


def cpu_s(pids: set[int]) -> float:
    """Return the total CPU time of the processes, in seconds."""
    used = 0.0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
        used += (int(fields[11]) + int(fields[12])) / TICKS_S
    return used


def resident_mib(pid: int) -> float:
    """Return the resident set size of a process."""
    pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / MIB


def directory_bytes(directory: Path) -> int:
    """Return the disk usage of all files below a directory."""
    return (
        sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file()) if directory.is_dir() else 0
    )


def log_bytes(machine: Machine) -> int:
    """Return the disk usage of the write-ahead log."""
    return directory_bytes(machine.data / "wal")


def applied_by(machine: Machine) -> int:
    """Return the index of the last applied entry."""
    applied: int = machine.request("status")["log"]["applied"]
    return applied


def restart_follower(follower: Machine, goal: int) -> None:
    """Start a follower and wait until it has applied all entries up to `goal`."""
    follower.launch()
    wait_until(lambda: follower.is_listening, "its daemon listens", TIMEOUT_S)
    while applied_by(follower) < goal:
        time.sleep(POLL_S)


PARTS: dict[str, Callable[[Bench], Iterator[Row]]] = {
    "base": base,
    "latency": latency,
    "creates": creates,
    "etcd": etcd,
    "idle": idle,
    "catch_up": catch_up,
    "memory": memory,
}


def is_missed(row: Row) -> bool:
    """Return whether the row misses its target."""
    _, value, unit, target = row
    if target is None:
        return False
    return value < target if unit == "/s" else value > target


def line_of(row: Row) -> str:
    """Format a row of the table."""
    name, value, unit, target = row
    verdict = "" if target is None else f"{target:12,.2f}{'  MISSED' if is_missed(row) else ''}"
    return f"{label(name):44}{value:12,.2f} {unit:4}{verdict}"


def measure(bench: Bench, parts: Sequence[str]) -> list[Row]:
    """Run the parts, printing each row as soon as it is measured."""
    rows: list[Row] = []
    try:
        for part in parts:
            load = " ".join(f"{average:.1f}" for average in os.getloadavg())
            print(f"bench cluster: {part} (load average {load})", file=sys.stderr, flush=True)
            for row in PARTS[part](bench):
                rows.append(row)
                print(line_of(row), flush=True)
    finally:
        bench.end()
    return rows


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("cluster", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument(
        "--only", metavar="PART,...", type=name_list("part", PARTS), default=list(PARTS), help=", ".join(PARTS)
    )
    parser.add_argument(
        "--creates", metavar="N", type=int, default=100_000, help="operations in the creates and etcd parts"
    )
    parser.add_argument("--window", metavar="N", type=int, default=WINDOW, help="operations in flight per session")
    parser.add_argument("--rounds", metavar="N", type=int, default=2000, help="samples per latency measurement")
    parser.add_argument("--away", metavar="N", type=int, default=150_000, help="entries that a follower misses")
    parser.add_argument("--memory", metavar="N", type=int, default=200_000, help="creates in the memory part")
    parser.add_argument("--idle", metavar="S", type=float, default=30.0, help="duration of the idle part")
    parser.add_argument(
        "--etcd", metavar="PATH", default=shutil.which("etcd"), help="etcd executable (default: from PATH)"
    )
    args = parser.parse_args(argv)
    exit_on_sigterm()
    directory = Path(tempfile.mkdtemp(prefix="bench-cluster-", dir=args.directory))
    scale = Scale(args.creates, args.window, args.rounds, args.away, args.memory, args.idle)
    try:
        rows = measure(Bench(directory, scale, args.etcd), args.only)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    results = {name: round(value, 3) for name, value, _, _ in rows}
    missed = [row[0] for row in rows if is_missed(row)]
    write_json(args.json, {"figures": results, "missed": missed})
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
