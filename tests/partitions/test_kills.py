"""Splits under checksummed load on real daemons, with and without kills."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product

import pytest

from tests.harness.sizes import size
from tests.mount.volume import dwd, wait_until
from tests.partitions.crashing import TRIGGER
from tests.partitions.volumes import digests, fill, groups_of, partitioned
from tests.partitions.workload import load

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


@contextmanager
def appenders(paths):
    """Append numbered records through several mounts. Each must be in the file exactly once."""
    stop = threading.Event()

    def append(at):
        with paths[at].open("ab", buffering=0) as file:
            count = 0
            while not stop.wait(0.002):
                file.write(b"%d %d\n" % (at, count))
                count += 1
        return [b"%d %d" % (at, number) for number in range(count)]

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(append, at) for at in range(len(paths))]
        try:
            yield
        finally:
            stop.set()
        written = sorted(record for writer in writers for record in writer.result())
    assert sorted(paths[0].read_bytes().splitlines()) == written


def test_splits_and_moves_are_transparent_to_applications(clusters):
    cluster = clusters()
    tops = [partitioned(cluster, 3), cluster.machines[1].mount() / "t"]
    node = cluster.machines[2]
    with load(tops, ("a", "b")):
        (tops[0] / "a" / "log").mkdir()
        with appenders([top / "a" / "log" / "appended" for top in tops]):
            node.request("partition split", "/t/a")
            node.request("partition move", "/t/b", "--group", "1")
            node.request("partition split", "/t/a")
    assert groups_of(node) == {"/t/a": 2, "/t/b": 1}
    cluster.wait_for_clean_fsck()


def _is_stable(node):
    report = node.request("partition ls", check=False)
    is_moving = any(row["moving_to"] for row in report.get("partitions", ()))
    return "groups" in report and not is_moving and all(row["state"] == "ok" for row in report["groups"])


_STEPS = (
    *("BeginImport", "ImportRows", "DrainPartition", "FreezePartition", "FinishExport", "ActivatePartition"),
    *("CancelImport", "ReleasePartition"),
)
_SAMPLED_KILLS = [("FreezePartition", "replica"), ("ActivatePartition", "coordinator")]


def _move_with_kill(cluster, path, step, victim):
    """Move a partition from group 1 to group 2, with a kill, and return the group that it ends up in."""
    node, trigger = cluster.machines[0], cluster.root / TRIGGER
    trigger.write_text(f"{step} {victim}")
    dwd("partition", "move", path, "--group", "2", "--data", node.data, check=False)
    assert not trigger.exists()
    wait_until(lambda: all(machine.is_listening for machine in cluster.machines), "every daemon is running")
    wait_until(lambda: _is_stable(node), "the move is completed or canceled", 90)
    return groups_of(node)[path]


def test_a_kill_at_any_step_of_a_move_loses_nothing(clusters):
    cluster = clusters()
    cluster.module, cluster.expected = "tests.partitions.crashing", "exited with status -9"
    cluster.begin(3)
    node, tops = cluster.machines[0], [machine.mount("-o", "noautostart") / "t" for machine in cluster.machines[:2]]
    tops[0].mkdir()
    node.request("partition enable", "/t", "--yes")
    node.request("balance mode", "manual")
    expected = {name: fill(tops[0] / name) for name in ("one", "two")}
    for name in expected:
        node.request("partition split", f"/t/{name}")
    for step, victim in size(_SAMPLED_KILLS, list(product(_STEPS, ("replica", "coordinator")))):
        name = f"{step}-{victim}"
        with load(tops, (name,)):
            expected[f"{name}/still"] = fill(tops[0] / name / "still")
            node.request("partition move", f"/t/{name}", "--group", "1")
            has_moved = _move_with_kill(cluster, f"/t/{name}", step, victim) == 2
            assert has_moved == (_STEPS.index(step) >= _STEPS.index("ActivatePartition"))
            if not has_moved:
                node.request("partition move", f"/t/{name}", "--group", "2")
    for machine in cluster.machines:
        machine.unmount()
    for machine in cluster.machines:  # every replica sweeps the bricks when it starts
        machine.stop()
    for machine in cluster.machines:
        machine.launch()
    node.wait_until_listening()
    wait_until(lambda: _is_stable(node), "all groups are back", 90)
    cluster.wait_for_clean_fsck()
    fresh = node.mount() / "t"
    assert {name: digests(fresh / name) for name in expected} == expected
