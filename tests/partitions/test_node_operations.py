"""Node commands and repair cover every group of a cluster. All erasure-coded data is outside the root group."""

import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import wait_until
from tests.partitions.operators import refusal, series, shard_files
from tests.partitions.volumes import digests, fill, partitioned

pytestmark = pytest.mark.long


def _replicas(node: Machine) -> tuple[str, set[str]]:
    group = node.request("partition ls")["groups"][1]
    return group["state"], set(group["replicas"])


def test_nodes_are_checked_drained_and_lost_in_every_group(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top = partitioned(cluster, 5, "--protection", "Replica2")
    first, second, third, fourth, fifth = cluster.machines
    sums = fill(top / "a", 18)
    first.request("partition split", "/t/a", "--nodes", "n2,n3,n4")
    assert fifth.request("status")["space"]["used"] == first.request("status")["space"]["used"] > 12 * 300_000

    verdict = fifth.request("node ok-to-stop", "n2", "n3", check=False)  # the root group would keep three of five
    assert (verdict["ok"], verdict["left"]) == (False, 3)
    assert any(text.startswith("group 1: 1 of 3 voters") for text in verdict["reasons"])
    assert "group 1 would have no quorum" in first.request("what-if lose", "node:2", "node:3")["warning"]
    assert first.request("node ok-to-stop", "n4")["zero_margin"] > 0
    assert "shards" in refusal(first, "node remove", "n4")

    first.request("node drain", "n4")
    wait_until(lambda: not any(map(shard_files, fourth.bricks)), "the bricks of n4 are empty", 60)
    wait_until(lambda: _replicas(first)[0] == "ok" and "n4" not in _replicas(first)[1], "its replica has moved", 60)
    first.request("node remove", "n4")
    fourth.stop()  # it would wait for a leader forever

    assert any(map(shard_files, third.bricks))
    third.kill()
    wait_until(lambda: first.request("heal status")["healing"]["degraded"] > 0, "the group's segments are degraded", 60)
    leader = cluster.leader()
    assert leader is not None
    assert series(leader)["dwfs_segments_degraded"] > 0
    assert leader.request("top", "--once")["repair"]["healing"]["degraded"] > 0
    assert "group 1" in refusal(first, "node remove", "n2", "--force", "--dry-run")
    first.request("node remove", "n3", "--force", "--yes")
    wait_until(lambda: _replicas(first) == ("ok", {"n1", "n2", "n5"}), "the replica is replaced", 60)
    cluster.wait_for_clean_fsck()

    lost = max(second.bricks, key=lambda brick: len(shard_files(brick)))
    number = next(row["id"] for row in second.request("brick ls")["bricks"] if row["path"] == str(lost))
    shutil.rmtree(lost)
    second.request("brick replace", str(number), str(second.root / "spare"), "--wait")
    cluster.wait_for_clean_fsck()
    assert first.request("where", "/t/a")["margin"] == 1
    assert digests(fifth.mount() / "t/a") == sums


def test_fsck_has_no_findings_while_partitions_move(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    for name in "abcd":
        fill(top / name)

    def move() -> None:
        node.request("partition split", "/t/a")
        for name in "bcd":
            node.request("partition move", f"/t/{name}", "--group", "1")
        node.request("partition split", "/t")

    with ThreadPoolExecutor() as pool:
        moving = pool.submit(move)
        while not moving.done():
            assert node.request("fsck", check=False)["findings_total"] == 0
        moving.result()
