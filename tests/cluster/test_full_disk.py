"""A node whose disk is full stays up, does not hold back the others, and catches up by itself."""

import os
from collections.abc import Callable

import pytest

from tests.cluster.disks import SmallDisk, can_make_disks
from tests.cluster.machines import Cluster
from tests.harness.sizes import size
from tests.mount.volume import durably, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_disks(), reason="needs root"),
]


@pytest.mark.parametrize("full_index", size([0], [0, 1]), ids=lambda index: "follower" if index else "leader")
def test_a_node_with_a_full_disk_drops_out_and_resumes(clusters: Callable[[], Cluster], full_index: int) -> None:
    cluster = clusters()
    first, *others = machines = [cluster.machine() for _ in range(3)]
    full, other = machines[full_index], machines[2]
    full.disk = disk = SmallDisk(cluster.root / "disk")
    disk.begin(200)
    first.init()
    first.serve()
    for machine in others:
        machine.join(first.token())
        machine.serve()
    cluster.wait_for_voters(3)
    assert cluster.leader() is first
    full.mount()
    durably(other.mount() / "file")

    for _ in range(400):  # each round logs 240 KiB
        disk.fill()
        for _ in range(4):
            os.setxattr(other.path / "file", "user.value", os.urandom(60_000))
        durably(other.path / "file", b"written meanwhile")
        if full.values()["log.applied"] + 20 < other.values()["log.applied"]:
            break
    assert any("the log cannot be written" in problem for problem in full.request("status", check=False)["problems"])
    leader = cluster.leader(other)
    assert leader is not None
    assert leader is not full
    wait_until(lambda: "DWFS_NODE_UNREACHABLE" in leader.health_codes(), "the leader reports the node")
    assert leader.request("status", check=False)["redundancy"]["failures_tolerated"] == 0

    disk.free()
    wait_until(lambda: "DWFS_METADATA_FULL" not in full.health_codes(), "the node has space again")
    assert (full.path / "file").read_bytes() == b"written meanwhile"
    durably(full.path / "afterward")
    assert (other.path / "afterward").exists()
    assert not full.daemon_ended


def test_the_bricks_of_a_joining_node_are_weighed_by_capacity(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    first, second = cluster.machine(), cluster.machine()
    for machine, mib in ((first, 200), (second, 600)):
        machine.disk = SmallDisk(cluster.root / f"disk{mib}")
        machine.disk.begin(mib)
    first.init()
    first.serve()
    second.join(first.token())
    second.serve()
    wait_until(lambda: len(first.request("brick ls")["bricks"]) == 2 * len(first.bricks), "the new bricks")
    rows = first.request("brick ls")["bricks"]
    assert (rows[0]["weight"], rows[-1]["weight"]) == (1, pytest.approx(3, rel=0.15))
