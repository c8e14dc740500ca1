"""Clusters with many storage nodes, on real daemons."""

import os
import signal
import time
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from tests.cluster.racks import RACKS, grow_to, online_bricks, rack_of
from tests.mount.volume import durably, wait_until
from tests.partitions.volumes import digests

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.long]


def with_role(cluster, *roles, via=None):
    return [cluster.machines[row["id"] - 1] for row in cluster.members(via) if row["role"] in roles]


def dialed_by(machine, cluster):
    """Return the nodes to whose peer port a daemon has a connection."""
    sockets = {os.path.realpath(path).rpartition("/")[2] for path in Path(f"/proc/{machine.pid}/fd").iterdir()}
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    ports = {int(row[2].rpartition(":")[2], 16) for row in rows if f"socket:[{row[9]}]" in sockets}
    return {other for other in cluster.machines if other.port in ports}


def shards_of(machine):
    return {
        path.name for brick in machine.bricks for path in brick.rglob("[0-9a-f][0-9a-f]/" + "[0-9a-f]" * 16 + ".[0-9]*")
    }


def write(directory, files):
    directory.mkdir(exist_ok=True)
    for number in range(files):
        durably(directory / f"f{number}", Random(f"{directory.name}{number}").randbytes(2 << 20))
    return digests(directory)


def split(machine, path, nodes):
    """Move a partition to a new group. If an election interrupts that, repeat the command as its error advises."""

    def has_moved():
        rows = machine.request("partition ls", check=False).get("partitions", ())
        groups = [row["group"] for row in rows if row["path"] == path and not row["moving_to"]]
        if groups != [0]:
            return bool(groups)
        error = machine.request("partition split", path, "--nodes", nodes, check=False).get("error")
        assert error is None or error["code"] == "stalled", error
        return error is None

    wait_until(has_moved, f"{path} is in a new group", 240)


def fully_protected(machine, path):
    """Return a tree's segments once all their bricks respond. On a saturated host, some miss a probe."""
    segments = []

    def has_full_margin():
        time.sleep(3)
        segments[:] = machine.request("where", path, check=False)["segments"]
        return all(row["margin"] == 4 for row in segments)

    wait_until(has_full_margin, "the cluster has recovered from the load", 120)
    return segments


@pytest.mark.parametrize(("size", "strategy"), [(40, "aggressive"), (100, "predictive")])
def test_many_nodes_spread_their_data_and_survive_the_loss_of_a_rack(clusters, size, strategy):
    cluster = clusters()
    grow_to(cluster, size, "--tier", "hyperscale")
    first = cluster.machines[0]
    mode = first.request("balance mode")
    assert (mode["mode"], mode["strategy"], mode["nodes"]) == ("intelligent", strategy, size)
    assert len(with_role(cluster, "learner")) == size - 5

    (first.mount("-o", "timeout=120") / "t").mkdir()
    first.request("partition enable", "/t", "--yes")
    content = {name: write(first.path / "t" / name, 15) for name in "ab"}
    split(first, "/t/b", "n1,n8,n9")
    first.unmount()
    segments = fully_protected(first, "/t")
    holders = [[cluster.machines[max(1, brick // 1000) - 1] for brick in row["bricks"]] for row in segments]
    assert {(row["protection"], row["margin"]) for row in segments} == {("16+4", 4)}
    assert {count for nodes in holders for count in Counter(map(rack_of, nodes)).values()} == {20 // RACKS}
    assert sum(bool(shards_of(machine)) for machine in cluster.machines) >= 0.95 * size

    rack = rack_of(cluster.leader())
    survivor = next(machine for machine in with_role(cluster, "learner") if rack_of(machine) != rack)
    for machine in cluster.machines:
        if rack_of(machine) == rack:
            machine.kill()
    top = survivor.mount("-o", "timeout=120") / "t"
    for name, expected in content.items():
        assert digests(top / name) == expected
        assert write(top / name / "later", 2)
    wait_until(lambda: online_bricks(survivor) == 2 * (size - size // RACKS), "the lost bricks are known", 60)

    def voters():
        return [node for node in with_role(cluster, "leader", "voter", via=survivor) if rack_of(node) != rack]

    wait_until(lambda: len(voters()) == 5, "a storage node replaces the lost voter", 180)


def test_a_dormant_node_knows_only_the_voters_removes_no_shard_and_wakes_for_a_command(clusters):
    cluster = clusters()
    grow_to(cluster, 9)
    first, (*_, lost, outdated, asked) = cluster.machines[0], with_role(cluster, "learner")
    voters = set(with_role(cluster, "leader", "voter"))
    wait_until(lambda: dialed_by(asked, cluster) == voters, "it is connected to the voters only", 60)

    content = write(first.mount() / "d", 12)
    outdated.kill()  # it has the last shards, but not yet their records
    shards = shards_of(outdated)
    assert shards
    first.unmount()
    pids = [voter.pid for voter in voters]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        outdated.serve()
        wait_until(lambda: "DWFS_NO_LEADER" in outdated.health_codes(), "it runs with its outdated state")
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
    assert digests(outdated.mount() / "d") == content
    assert shards_of(outdated) >= shards

    lost.kill()
    assert online_bricks(asked) == 16
    wait_until(
        lambda: [row["name"] for row in cluster.members(asked) if not row["connected"]] == [lost.name],
        "the lost node is listed as disconnected",
        15,
    )
