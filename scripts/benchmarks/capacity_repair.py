"""The repair of one lost disk in a 4+2 cluster whose disks are throttled, alone and beside reading clients."""

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import DROP_CACHES, MIB
from scripts.benchmarks.throttled_disks import set_rate, throttled_disks
from tests.cluster.machines import Cluster, Machine
from tests.cluster.racks import online_bricks
from tests.harness.ports import free_port
from tests.mount.volume import wait_until

_DISKS: Final = 2  # per node
_FILE_MIB: Final = 64
_FILL_S: Final = 50  # a disk holds what it could read in this time
_SOURCES: Final = 4  # shards read for each one that is rebuilt
_WARMUP_S: Final = 4.0
_BASELINE_S: Final = 15.0
_WINDOW_S_MAX: Final = 30.0
_MEASURED_FRACTION: Final = 0.85  # of the lost data; at the end, too few repairs remain to use all disks
_POLL_S: Final = 0.25


class _Node(Machine):
    @property
    def bricks(self) -> list[Path]:
        first = _DISKS * (int(self.name[1:]) - 1)
        return [self.root.parent / f"disk-{number}/brick" for number in range(first, first + _DISKS)]


class _Cluster(Cluster):
    def machine(self) -> Machine:
        self.machines.append(_Node(self.root, f"n{len(self.machines) + 1}", free_port()))
        return self.machines[-1]

    def wait_for_voters(self, count: int, via: Machine | None = None, seconds: float = 60.0) -> None:
        wait_until(lambda: len(self.members(via)) == count, "all nodes have joined", seconds)


@contextmanager
def _reading(files: list[Path], streams: int) -> Iterator[list[int]]:
    """Read the files in turn, without help from the page cache. Yield the bytes that each stream has read."""
    counts, stop, turns = [0] * streams, threading.Event(), cycle(files)

    def read(stream: int) -> None:
        while not stop.is_set():
            with next(turns).open("rb", buffering=0) as file:
                while not stop.is_set() and (block := file.read(MIB)):
                    counts[stream] += len(block)
            DROP_CACHES.write_text("1", encoding="ascii")

    with ThreadPoolExecutor(streams + 1) as pool:
        readers = [pool.submit(read, stream) for stream in range(streams)]
        try:
            yield counts
        finally:
            stop.set()
        for reader in readers:
            reader.result()


def _lose_and_measure(cluster: Cluster, read: list[int]) -> tuple[float, float]:
    """Remove the last brick, and return the rates of the repair and of the clients in MiB/s."""
    node, leader = cluster.machines[-1], cluster.leader()
    assert leader is not None
    brick = next(row for row in node.request("brick ls")["bricks"] if row["path"] == str(node.bricks[-1]))

    def sample() -> tuple[float, float, float]:
        time.sleep(_POLL_S)
        return time.monotonic(), leader.values()["segments.bytes_rebuilt"], sum(read)

    before = sample()[1]
    node.request("brick remove", brick["id"], "--force", "--yes")
    time.sleep(_WARMUP_S)
    first = last = sample()
    while last is first or (
        last[1] - before < _MEASURED_FRACTION * brick["held"] and last[0] - first[0] < _WINDOW_S_MAX
    ):
        last = sample()
    return (last[1] - first[1]) / (last[0] - first[0]) / MIB, (last[2] - first[2]) / (last[0] - first[0]) / MIB


def measure_repair(root: Path, nodes: int, disk_mib_per_s: int, *, is_loaded: bool) -> dict[str, float]:
    """Return the rows of one cluster. The throttle limits reads and writes separately; shares are of the reads."""
    count, held_mib, cluster = _DISKS * nodes, _FILL_S * disk_mib_per_s, _Cluster(root / "nodes")
    cluster.root.mkdir()
    with throttled_disks(root, count, 4 * held_mib + 1024, 0) as disks:
        try:
            cluster.begin(nodes)
            wait_until(lambda: online_bricks(cluster.machines[1]) == count, "all bricks are online")
            cluster.machines[1].request("protect", "/", "4+2")
            mount = cluster.machines[1].mount()
            files = [mount / str(number) for number in range(count * held_mib * 2 // 3 // _FILE_MIB)]
            for path in files:
                with path.open("wb", buffering=0) as file:
                    file.write(os.urandom(_FILE_MIB * MIB))
                    os.fsync(file.fileno())
            os.sync()
            DROP_CACHES.write_text("1", encoding="ascii")
            for disk in disks:
                set_rate(disk, disk_mib_per_s * MIB)
            with _reading(files, nodes * is_loaded) as read:
                time.sleep(_WARMUP_S)
                before = sum(read)
                time.sleep(_BASELINE_S * is_loaded)
                alone = (sum(read) - before) / _BASELINE_S / MIB
                repair, clients = _lose_and_measure(cluster, read)
        finally:
            for disk in disks:
                set_rate(disk, 0)
            problems = cluster.end()
    if problems:
        raise SystemExit("\n".join(problems))
    share = 100 * _SOURCES * repair / ((count - 1) * disk_mib_per_s)
    if not is_loaded:
        return {"repair, MiB/s": repair, "repair, % of disks": share}
    loaded = {"loaded repair, MiB/s": repair, "loaded, % of disks": share}
    return loaded | {"clients alone, MiB/s": alone, "clients keep, %": 100 * clients / alone}
