"""The repair of one lost disk in a 4+2 cluster whose disks are throttled, alone and beside reading clients."""

import math
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

from scripts.benchmarks.command_line import DROP_CACHES, MIB
from scripts.benchmarks.cores import used
from scripts.benchmarks.partitions import cpu_seconds
from scripts.benchmarks.throttled_disks import set_rate, throttled_disks
from tests.cluster.machines import Cluster, Machine
from tests.cluster.racks import online_bricks
from tests.harness.ports import free_port
from tests.mount.volume import wait_until

_DISKS: Final = 2  # per node
_FILE_MIB: Final = 64
_FILL_S: Final = 50  # a disk holds what it could read in this time
_SOURCES: Final = 4  # shards read for each one that is rebuilt
_SHARD_MIB: Final = 2
_WARMUP_S: Final = 4.0
_IDLE_S: Final = 4.0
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


class _Counters(NamedTuple):
    """Totals, or their growth per second."""

    seconds: float
    rebuilt_mib: float
    read_mib: float  # by the clients
    leader_loop_s: float
    daemons_s: float


class _Observer:
    """The measurements on a filled cluster."""

    def __init__(self, cluster: Cluster, read: list[int]) -> None:
        leader = cluster.leader()
        assert leader is not None
        self._leader, self._leader_pid, self._read = leader, leader.pid, read
        self._pids, self._node = [machine.pid for machine in cluster.machines], cluster.machines[-1]
        rows = self._node.request("brick ls")["bricks"]
        self._brick = next(row for row in rows if row["path"] == str(self._node.bricks[-1]))

    def _sample(self) -> _Counters:
        time.sleep(_POLL_S)
        rebuilt, loop = self._leader.values()["segments.bytes_rebuilt"], used(self._leader_pid).loop
        return _Counters(time.monotonic(), rebuilt / MIB, sum(self._read) / MIB, loop, cpu_seconds(self._pids))

    def rates(self, seconds: float, rebuilt_mib: float = math.inf) -> _Counters:
        """Wait for the rates to settle. Then measure them for some time, or until this much has been rebuilt."""
        time.sleep(_WARMUP_S)
        first, last = self._sample(), self._sample()
        while last.seconds - first.seconds < seconds and last.rebuilt_mib < rebuilt_mib:
            last = self._sample()
        elapsed = last.seconds - first.seconds
        return _Counters(*((end - start) / elapsed for start, end in zip(first, last, strict=True)))

    def unplug(self) -> None:
        """Take the last brick offline, which starts no repair yet."""
        path, online = self._node.bricks[-1], online_bricks(self._leader)
        path.rename(path.with_name("unplugged"))
        wait_until(lambda: online_bricks(self._leader) < online, "the brick is offline")

    def repair(self) -> _Counters:
        """Remove that brick, and return the rates during its repair."""
        end = self._sample().rebuilt_mib + _MEASURED_FRACTION * self._brick["held"] / MIB
        self._node.request("brick remove", self._brick["id"], "--force", "--yes")
        return self.rates(_WINDOW_S_MAX, end)


def _rows(observer: _Observer, disks_mib_per_s: float, *, is_loaded: bool) -> dict[str, float]:
    healthy = observer.rates(_BASELINE_S) if is_loaded else None
    observer.unplug()
    offline, repair = observer.rates(_BASELINE_S if is_loaded else _IDLE_S), observer.repair()
    rate, share = repair.rebuilt_mib, 100 * _SOURCES * repair.rebuilt_mib / disks_mib_per_s
    if healthy is None:
        return {
            "repair, MiB/s": rate,
            "repair, % of disks": share,
            "leader's loop, ms/shard": 1000 * (repair.leader_loop_s - offline.leader_loop_s) * _SHARD_MIB / rate,
            "all daemons, ms/shard": 1000 * (repair.daemons_s - offline.daemons_s) * _SHARD_MIB / rate,
        }
    return {
        "loaded repair, MiB/s": rate,
        "loaded, % of disks": share,
        "clients, MiB/s": healthy.read_mib,
        "disk offline, MiB/s": offline.read_mib,
        "during repair, MiB/s": repair.read_mib,
    }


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
                rows = _rows(_Observer(cluster, read), (count - 1) * disk_mib_per_s, is_loaded=is_loaded)
        finally:
            for disk in disks:
                set_rate(disk, 0)
            problems = cluster.end()
    if problems:
        raise SystemExit("\n".join(problems))
    return rows
