"""Brick guarantees hold on every node. The tests share one cluster, and each leaves it healthy."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_CONTENT = bytes(range(256)) * 4096


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Three nodes with two bricks each, and a mount on the first."""
    cluster = shared_clusters()
    cluster.begin(3)
    _wait_until_bricks_online(cluster, 6)
    cluster.machines[0].mount()
    return cluster


def _wait_until_bricks_online(cluster: Cluster, bricks: int) -> None:
    def online_count(machine: Machine) -> int:
        return sum(row["state"] == "online" for row in machine.request("brick ls")["bricks"])

    wait_until(lambda: set(map(online_count, cluster.machines)) == {bricks}, "each node sees all bricks online")


def _write(cluster: Cluster, name: str, content: bytes) -> None:
    """Write through the first node, and wait for the others, whose commands read their local state."""
    durably(cluster.machines[0].path / name, content)

    def sizes() -> set[object]:
        return {machine.request("where", f"/{name}", check=False).get("size") for machine in cluster.machines}

    wait_until(lambda: sizes() == {len(content)}, "each node sees the file")


@pytest.mark.long
def test_unreferenced_shards_are_quarantined_on_the_bricks_of_all_nodes(cluster: Cluster) -> None:
    """A restarted node sweeps its leftovers from all bricks, which quarantine them instead of deleting them."""
    first = cluster.machines[0]
    durably(first.path / "file", _CONTENT)
    (location,) = first.request("where", "/file")["segments"]
    unreferenced = f"{int(location['segment'], 16) + (1 << 20):016x}.0"  # in the same epoch and directory
    quarantined: list[Path] = []
    for brick in (brick for machine in cluster.machines for brick in machine.bricks):
        (shard,) = brick.glob(f"shards/*/{location['segment']}.*")
        shutil.copy(shard, shard.with_name(unreferenced))
        quarantined.append(brick / "strays" / unreferenced)
    first.unmount()
    first.stop()
    first.serve()
    wait_until(lambda: all(path.exists() for path in quarantined), "every brick has quarantined its shard", 30)
    _wait_until_bricks_online(cluster, 6)
    assert (first.mount() / "file").read_bytes() == _CONTENT


def test_what_if_lose_reports_the_exposed_files_on_any_node(cluster: Cluster) -> None:
    """Inline files count too. Losing two of three nodes loses the metadata, and therefore every file."""
    _write(cluster, "small", b"abc")
    for machine in cluster.machines[:2]:
        files = machine.request("where", "/")
        for lost, fate in ((["node:1"], "zero-margin"), (["node:2", "node:3"], "unreadable")):
            (row,) = machine.request("what-if lose", *lost)["exposed"]
            assert (row["fate"], row["files"], row["bytes"]) == (fate, files["files"], files["size"])
            assert "/small" in row["some"]


@pytest.mark.long
def test_files_moved_under_a_policy_through_a_follower_are_converted(cluster: Cluster) -> None:
    """The leader learns of a moved file or directory from the log, and puts a copy on each node."""
    leader = cluster.leader()
    follower = next(machine for machine in cluster.machines if machine is not leader)
    root = follower.path if follower.mount_pid else follower.mount()
    for name in ("safe", "folder"):
        (root / name).mkdir()
    for name in ("moved", "folder/below"):
        durably(root / name, _CONTENT)
    follower.request("protect", "/safe", "Replica3")
    wait_until(
        lambda: follower.request("protect", "/safe")["conversion"] is None, "the empty directory is converted", 20
    )
    for name in ("moved", "folder"):
        (root / name).rename(root / "safe" / name)

    def nodes_with_copies() -> set[tuple[int, ...]]:
        segments = follower.request("where", "/safe")["segments"]
        return {tuple(sorted(brick // 1000 for brick in segment["bricks"])) for segment in segments}

    wait_until(lambda: nodes_with_copies() == {(0, 2, 3)}, "each node has a copy of every segment", 30)
    assert (root / "safe/moved").read_bytes() == (root / "safe/folder/below").read_bytes() == _CONTENT


def test_scrub_heal_and_drain_commands_work_through_a_follower(cluster: Cluster) -> None:
    """The leader starts the work at once. A scrub that was started on a follower used to never finish."""
    leader = cluster.leader()
    assert leader is not None
    follower = next(machine for machine in cluster.machines if machine is not leader)
    _write(cluster, "scrubbed", _CONTENT)
    (location,) = follower.request("where", "/scrubbed")["segments"]
    (shard,) = follower.bricks[0].glob(f"shards/*/{location['segment']}.*")
    shard.write_bytes(shard.read_bytes()[:-1])
    scrub = follower.request("scrub start", "--wait", check=False)
    assert (scrub["running"], scrub["damaged"]) == (False, 1)
    assert follower.request("scrub status", check=False)["started"] == scrub["started"]
    wait_until(lambda: follower.request("heal status")["mended"] == 1, "the shard is repaired")
    follower.request("brick add", str(cluster.root / "seventh"))
    drained = next(
        row["id"] for row in follower.request("brick ls")["bricks"] if row["path"] == str(follower.bricks[0])
    )
    _wait_until_bricks_online(cluster, 7)
    follower.request("brick drain", str(drained), "--wait")
    assert drained not in {row["id"] for row in follower.request("where", "/")["bricks"]}
