"""Measure how maintenance scales with the number of segments, and repair with the number of nodes.

Each size is a single node with eight bricks, whose segments stand for 8 MiB each. While a step runs, a probe sends the
daemon a trivial request every 10 ms; its longest wait is an upper bound on the time for which the event loop was
blocked. The repair part requires root, the cgroup v1 blkio controller and 7 GiB of memory.
A full run needs 30 GiB in DIR.
"""

import os
import re
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from dwd.cli.admin_client import open_admin
from dwd.codec.checkpoint import CheckpointSeal
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.storage.metastore.checkpoints import find_checkpoints
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.registry import FSCK, VERSION, FsckRequest, VersionRequest
from scripts.benchmarks.capacity_repair import measure_repair
from scripts.benchmarks.capacity_volume import FILE_SEGMENTS, REAL_SEGMENTS, LargeNode, create, store_path
from scripts.benchmarks.command_line import (
    MIB,
    SCRATCH_HELP,
    comparison_table,
    exit_on_sigterm,
    new_parser,
    positive,
    write_json,
)
from scripts.benchmarks.compare import scratch
from scripts.benchmarks.partitions import cpu_seconds
from scripts.benchmarks.throttled_disks import can_throttle
from tests.cluster.machines import Cluster, timed
from tests.harness.ports import free_port

_PROBE_S: Final = 0.01
_POLL_S: Final = 0.05
_STEP_S_MAX: Final = 3600.0
_OUTAGE_S: Final = 8.0
_SETTLE_S: Final = 10.0
_CHECKPOINTS: Final = 4  # the first two are full copies


def _wait(condition: Callable[[], object]) -> None:
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > _STEP_S_MAX:
            raise SystemExit(f"bench capacity: a step has not ended after {_STEP_S_MAX:.0f} s")
        time.sleep(max(_POLL_S, (time.monotonic() - began) / 100))


class _Steps:
    """The measurements on one volume."""

    def __init__(self, node: LargeNode, segments: int) -> None:
        self._node, self._segments = node, segments
        self.rows: dict[str, float] = {}
        self.pauses: dict[str, float] = {}  # in ms, by step
        self.peak_mib = 0.0

    def step(self, name: str, action: Callable[[], object]) -> None:
        """Record the duration of an action, and the daemon's longest pause meanwhile."""
        stop = threading.Event()

        def probe() -> float:
            longest = 0.0
            with open_admin(self._node.data) as connection:
                while not stop.wait(_PROBE_S):
                    longest = max(longest, timed(lambda: connection.call(VERSION, VersionRequest(), lambda _: None)))
            return longest

        with ThreadPoolExecutor(1) as pool:
            probing = pool.submit(probe)
            try:
                self.rows[f"{name}, s"] = seconds = timed(action)
            finally:
                stop.set()
            self.pauses[name] = 1000 * probing.result()
        status = Path(f"/proc/{self._node.pid}/status").read_text(encoding="ascii")
        self.peak_mib = max(self.peak_mib, int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024)
        print(
            f"{self._segments}: {name}: {seconds:.2f} s, pause {self.pauses[name]:.0f} ms", file=sys.stderr, flush=True
        )

    def _wait_until_whole(self) -> None:
        _wait(lambda: self._node.request("heal status", check=False).get("healing", {}).get("state") == "whole")

    def _restart(self, checkpoint_s: int) -> None:
        self._node.unmount()
        self._node.stop()
        (self._node.data / "dwd.toml").write_text(f"checkpoint_interval_s = {checkpoint_s}\n", encoding="ascii")
        self.rows["start, s"] = timed(self._serve)

    def _serve(self) -> None:
        self._node.serve()  # the socket accepts connections before the daemon answers
        with open_admin(self._node.data) as connection:
            connection.call(VERSION, VersionRequest(), lambda _: None)

    def start(self, idle_s: int) -> None:
        """Build the index, restart and stay idle."""
        self._restart(0)
        self.step("index build", self._wait_until_whole)
        self._restart(0)
        self.step("first health check", self._wait_until_whole)
        self.rows["state store, MiB"] = store_path(self._node).stat().st_size / MIB
        time.sleep(min(_SETTLE_S, idle_s))
        before = cpu_seconds([self._node.pid])
        time.sleep(idle_s)
        self.rows["idle, % of a core"] = 100 * (cpu_seconds([self._node.pid]) - before) / idle_s

    def reports(self, *, metadata_only: bool) -> None:
        """Run the commands that only read."""
        request = self._node.request
        self.step("health", lambda: request("health", check=False))
        self.step("brick ls", lambda: request("brick ls"))
        self.step("brick remove check", lambda: request("brick remove", "8", "--force", "--dry-run"))
        self.step("usage", lambda: request("usage"))
        if not metadata_only:
            self.step("what-if lose", lambda: request("what-if lose", "8"))

    def check_metadata(self) -> None:
        """Run fsck until it begins with the shards, most of which are not real."""

        def show(progress: Progress) -> None:
            if progress.unit == "segments":
                raise StopIteration

        with suppress(StopIteration), open_admin(self._node.data) as connection:
            connection.call(FSCK, FsckRequest(), show)

    def outage(self) -> None:
        """Take a brick away briefly. The recovery is timed from the probe that finds it again."""
        brick = self._node.bricks[-1]
        hidden = brick.rename(brick.with_name("hidden"))
        self.step("outage", lambda: time.sleep(_OUTAGE_S))
        del self.rows["outage, s"]
        _wait(lambda: self._node.request("heal status", check=False)["away"])
        hidden.rename(brick)
        _wait(lambda: not self._node.values()["pending.bricks"])
        self.step("recovery from it", self._wait_until_whole)

    def checkpoints(self) -> None:
        """Measure one copy of the checkpoint that follows a small change."""

        def change_and_wait() -> None:
            for number in range(_CHECKPOINTS):
                self._node.request("heal set", "--deadline", str(100_000 + number))
                applied = self._node.values()["log.applied"]
                _wait(lambda: _newest_checkpoint(self._node).applied >= applied)  # noqa: B023 - called at once
            self.rows["checkpoint, KiB"] = _newest_checkpoint(self._node).length / 1024

        self._restart(2)
        self.step("checkpoints", change_and_wait)
        del self.rows["checkpoints, s"]
        self._restart(0)

    def truncation(self) -> None:
        """Cut a tenth of the volume, or at most 1 TiB, from the first file, and wait for its deletion."""
        path, cut = self._node.mount() / "0", min(self._segments // 10, FILE_SEGMENTS - REAL_SEGMENTS)

        def is_deleted() -> bool:
            return bool(self._node.values()["garbage.segments_removed"] >= cut)

        self.step("truncate", lambda: os.truncate(path, path.stat().st_size - cut * SEGMENT_BYTES_MAX))
        self.step("its deletion", lambda: _wait(is_deleted))
        self.rows["deletion, segments/s"] = cut / self.rows.pop("its deletion, s")

    def first_repair(self) -> None:
        """Remove a brick for good, and wait for the first rebuilt shard."""

        def lose() -> None:
            self._node.request("brick remove", "1", "--force", "--yes")
            _wait(lambda: self._node.values()["segments.shards_rebuilt"])

        self.step("first repair", lose)


def _newest_checkpoint(node: LargeNode) -> CheckpointSeal:
    return find_checkpoints(node.bricks, node.identity)[0].seal


def measure_size(root: Path, segments: int, idle_s: int, *, metadata_only: bool) -> _Steps:
    """Create a volume and run all steps."""
    node = LargeNode(root, "n1", free_port())
    steps = _Steps(node, segments)
    try:
        create(node, segments, metadata_only=metadata_only)
        os.sync()
        steps.start(idle_s)
        steps.reports(metadata_only=metadata_only)
        steps.outage()
        steps.checkpoints()
        if not metadata_only:
            steps.step("fsck of metadata", steps.check_metadata)
        steps.truncation()
        steps.first_repair()
    finally:
        problems = Cluster(root, [node]).end()
    if problems:
        raise SystemExit("\n".join(problems))
    steps.rows |= {"longest pause, ms": max(steps.pauses.values()), "peak memory, MiB": steps.peak_mib}
    return steps


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("capacity", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    for name, default, text in (
        ("--segments", [120_000, 1_200_000], "sizes with a file for every shard"),
        (
            "--metadata-only",
            [12_000_000],
            "sizes without the shard files, and without the steps that read all segments",
        ),
        ("--nodes", [4, 8], "cluster sizes for the repair"),
    ):
        parser.add_argument(name, metavar="N", type=positive, nargs="*", default=default, help=f"{text}: %(default)s")
    parser.add_argument("--idle", metavar="SECONDS", type=positive, default=120, help="default: %(default)s")
    parser.add_argument("--disk-rate", metavar="MIB", type=positive, default=8, help="per second: %(default)s")
    args = parser.parse_args(argv)
    if args.nodes and not can_throttle():
        parser.error("this kernel cannot throttle disks; pass --nodes without a value to leave out the repair")
    exit_on_sigterm()
    results: dict[str, dict[str, dict[str, float]]] = {"segments": {}, "pauses_ms": {}, "nodes": {}}
    for segments in (*args.segments, *args.metadata_only):
        with scratch(args.directory) as root:
            steps = measure_size(root, segments, args.idle, metadata_only=segments not in args.segments)
        results["segments"][str(segments)], results["pauses_ms"][str(segments)] = steps.rows, steps.pauses
        write_json(args.json, results)
    for nodes, is_loaded in ((nodes, is_loaded) for nodes in args.nodes for is_loaded in (False, True)):
        with scratch(args.directory) as root:
            rows = measure_repair(root, nodes, args.disk_rate, is_loaded=is_loaded)
        print(f"{nodes} nodes: {rows}", file=sys.stderr, flush=True)
        results["nodes"].setdefault(str(nodes), {}).update(rows)
        write_json(args.json, results)
    print("\n\n".join(f"{name}\n{comparison_table(columns, 2)}" for name, columns in results.items() if columns))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
