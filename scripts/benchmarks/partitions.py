"""Measure partitions on one node: throughput and CPU time by number of groups, splits, snapshots and idle groups.

Each group has one partition and one session, which creates files through the mount protocol. Rounds alternate between
the numbers of groups. The split moves a partition while a mount keeps creating and syncing files in it.
"""

import statistics
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from dwd.system.host.data_dir import group_directory
from scripts.benchmarks.command_line import MIB, SCRATCH_HELP, exit_on_sigterm, new_parser, write_json
from scripts.benchmarks.cores import used
from scripts.benchmarks.create_load import create_many, creator_in
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, rss_bytes
from tests.partitions.volumes import group_pid, partitioned

GROUPS: Final = (1, 2, 4, 8)
WINDOW: Final = 512
SNAPSHOTS: Final = 10
SMALL_PARTITIONS: Final = 300
IDLE_S: Final = 10.0


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time of all threads of some processes."""
    return sum(time.loop + time.others for time in map(used, pids))


def measure_idle(pids: Sequence[int]) -> dict[str, float]:
    """Return the memory and CPU use of an idle group."""
    before = cpu_seconds(pids)
    time.sleep(IDLE_S)
    cpu_percent = 100 * (cpu_seconds(pids) - before) / IDLE_S / len(pids)
    return {"rss_mib": max(map(rss_bytes, pids)) / MIB, "cpu_percent": cpu_percent}


def measure_groups(node: Machine, top: Path, files: int, rounds: int) -> dict[int, dict[str, float]]:
    """Return the median creates per second, and the daemons' CPU time for each, by number of groups."""
    samples: dict[int, list[tuple[float, float]]] = {count: [] for count in GROUPS}
    for _ in range(rounds):
        for count in GROUPS:
            groups = range(1, count + 1)
            pids = [node.pid, *(group_pid(node, group) for group in groups)]
            with ExitStack() as stack:
                creators = [creator_in(stack, group_directory(node.data, group), top / f"p{group}") for group in groups]
                before = cpu_seconds(pids)
                seconds = create_many(creators, files, WINDOW)
                time.sleep(1.5)  # includes the write to the state store
                created = sum(creator.created for creator in creators)
                samples[count].append((files / seconds, 1e6 * (cpu_seconds(pids) - before) / created))
    return {
        count: dict(zip(("creates_s", "cpu_us"), map(statistics.median, zip(*group_samples, strict=True)), strict=True))
        for count, group_samples in samples.items()
    }


def measure_split(node: Machine, top: Path, files: int) -> dict[str, float]:
    """Split off a partition with many files, and return the pause that the daemon and an application measure."""
    (directory := top / "large").mkdir()
    with ExitStack() as stack:
        create_many([creator_in(stack, node.data, directory)], files, WINDOW)
    latencies, stop = [0.0], threading.Event()

    def write() -> None:
        while not stop.is_set():
            began = time.perf_counter()
            durably(directory / f"new{len(latencies)}")
            latencies.append(time.perf_counter() - began)

    (writer := threading.Thread(target=write)).start()
    began = time.perf_counter()
    try:
        report = node.request("partition split", "/t/large")
        seconds = time.perf_counter() - began
        time.sleep(1)
    finally:
        stop.set()
        writer.join()
    stored = sum(path.stat().st_size for path in (group_directory(node.data, report["group"]) / "store").iterdir())
    metrics = {"files": files, "rows": report["rows"], "seconds": seconds, "pause_s": report["pause_s"]}
    return metrics | {"slowest_write_s": max(latencies), "store_bytes_per_file": stored / files}


def measure_snapshots(node: Machine, top: Path) -> dict[str, float]:
    """Take snapshots while a writer in each group creates files, and return the longest wait of a writer."""
    stop = threading.Event()

    def write(group: int) -> float:
        longest, number = 0.0, 0
        while not stop.wait(0.005):
            began = time.perf_counter()
            (top / f"p{group}/during-{(number := number + 1)}").write_bytes(b"x")
            longest = max(longest, time.perf_counter() - began)
        return longest

    durations = []
    with ThreadPoolExecutor(max(GROUPS)) as pool:
        waits = pool.map(write, range(1, max(GROUPS) + 1))
        try:
            for _ in range(SNAPSHOTS):
                time.sleep(1)
                began = time.perf_counter()
                node.request("snapshot create")
                durations.append(time.perf_counter() - began)
        finally:
            stop.set()
        return {"slowest_command_s": max(durations), "slowest_write_s": max(waits)}


def measure_many(node: Machine, top: Path) -> dict[str, float]:
    """Split half of a directory's small partitions off."""
    (directory := top.with_name("many")).mkdir()
    node.request("partition enable", "/many", "--yes")
    for number in range(2 * SMALL_PARTITIONS):
        (directory / str(number)).mkdir()
        for name in "abc":
            (directory / str(number) / name).write_bytes(b"x")
    began = time.perf_counter()
    report = node.request("partition split", "/many")
    return {"rows": report["rows"], "seconds": time.perf_counter() - began, "pause_s": report["pause_s"]}


def main() -> None:
    """Run the benchmark and report the results."""
    parser = new_parser("partitions", __doc__)
    parser.add_argument("folder", type=Path, metavar="DIR", help=SCRATCH_HELP)
    parser.add_argument("--files", type=int, default=32_768, help="creates in each round (default %(default)s)")
    parser.add_argument("--split-files", type=int, default=200_000, help="size of the split (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    exit_on_sigterm()
    with tempfile.TemporaryDirectory(dir=args.folder.absolute()) as root, ExitStack() as stack:
        stack.callback((cluster := Cluster(Path(root))).end)
        top, node = partitioned(cluster), cluster.machines[0]
        for group in range(1, max(GROUPS) + 1):
            (top / f"p{group}").mkdir()
            node.request("partition split", f"/t/p{group}")
        idle = measure_idle([group_pid(node, group) for group in range(1, max(GROUPS) + 1)])
        print(f"an idle group: {idle['rss_mib']:.0f} MiB, {idle['cpu_percent']:.2f}% of a core\n", flush=True)
        groups = measure_groups(node, top, args.files, args.rounds)
        print("| Groups | Creates/s | Ratio | CPU µs per create | Ratio |\n|--:|--:|--:|--:|--:|")
        for count, row in groups.items():
            rate, cost = row["creates_s"] / groups[1]["creates_s"], row["cpu_us"] / groups[1]["cpu_us"]
            print(f"| {count} | {row['creates_s']:,.0f} | {rate:.2f} | {row['cpu_us']:.0f} | {cost:.2f} |", flush=True)
        others = {
            "split": measure_split(node, top, args.split_files),
            "snapshots": measure_snapshots(node, top),
            "small_partitions": measure_many(node, top),
        }
        for label, row in others.items():
            print(
                f"\n{label}: " + ", ".join(f"{name} {value:,.3f}".removesuffix(".000") for name, value in row.items())
            )
    write_json(args.json, {"idle": idle, "groups": groups, **others})


if __name__ == "__main__":
    main()
