"""`dwd recover --force-new-cluster` and `dwd node set-address`, with real daemons and mounts."""

import fcntl
import os
import shutil
from collections.abc import Callable, Mapping

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.ports import free_port
from tests.harness.time_limits import time_limit
from tests.mount.volume import durably, dwd, wait_until
from tests.recovery.commands import command, recover


def _move(machine: Machine, *peers: Machine) -> None:
    machine.port = free_port()
    for target in (machine, *peers):
        report = command("node", "set-address", machine.name, machine.address, "--data", target.data)
        assert report.get("address") == machine.address, report


def _wait_for_addresses(cluster: Cluster) -> None:
    def are_current() -> bool:
        nodes = cluster.machines[0].request("node ls", check=False).get("nodes", ())
        return [node["address"] for node in nodes if node["connected"]] == [
            machine.address for machine in cluster.machines
        ]

    wait_until(are_current, "every node is connected at its new address", time_limit(30))


def _start_all(cluster: Cluster) -> None:
    for machine in cluster.machines:
        machine.launch()
    for machine in cluster.machines:
        machine.wait_until_listening()


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    made = shared_clusters()
    made.begin(3, "--protection", "Replica2")
    return made


@pytest.mark.long
def test_set_address_works_on_a_running_node_and_on_a_stopped_cluster(cluster: Cluster) -> None:
    _move(cluster.machines[1])
    _wait_for_addresses(cluster)
    for machine in cluster.machines:
        machine.stop()
    for machine in cluster.machines:
        _move(machine, *(peer for peer in cluster.machines if peer is not machine))
    _start_all(cluster)
    _wait_for_addresses(cluster)


def _lose_quorum(cluster: Cluster, files: Mapping[str, bytes]) -> tuple[Machine, Machine, Machine]:
    """End all nodes, and return a follower, the leader and the follower that wrote the files and holds a lock."""
    leader = cluster.leader()
    assert leader is not None
    survivor, other = (machine for machine in cluster.machines if machine is not leader)
    job = (
        "job",
        "--every",
        "1d",
        "--at",
        "00:00",
        "--replace",
        "--no-check",
        "--",
        "backup",
        "verify",
        cluster.root / "backups",
    )
    dwd("schedule", "add", "--data", other.data, *job)
    other.request("audit verify")  # anchors every log
    other.mount()
    for name, content in files.items():
        durably(other.path / name, content)
    with (other.path / "locked").open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        applied = leader.values()["log.applied"]
        wait_until(lambda: survivor.values()["log.applied"] >= applied, "the survivor has the lock's entry")
        survivor.stop()
    other.unmount()
    assert "quorum is reachable" in recover(survivor.data, "--force-new-cluster")["error"]["message"]
    bricks_only = (cluster.root / "empty", *(argument for brick in survivor.bricks for argument in ("--brick", brick)))
    assert "quorum is reachable" in recover(*bricks_only, "--force-new-cluster")["error"]["message"]
    leader.kill()
    other.kill()
    return survivor, leader, other


def test_force_new_cluster_makes_a_surviving_follower_the_only_member(cluster: Cluster) -> None:
    files = {f"file{number}": os.urandom(100_000) for number in range(24)}
    survivor, leader, other = _lose_quorum(cluster, files)
    assert recover(survivor.data)["outcome"] == "healthy"
    copy = cluster.root / "copy"
    shutil.copytree(survivor.data, copy, ignore=shutil.ignore_patterns("wal", "*.sock"))
    assert "--force-new-cluster" in recover(copy)["error"]["message"]

    report = recover(survivor.data, "--force-new-cluster")

    assert (report["outcome"], len(report["removed_nodes"])) == ("forced", 2)
    assert recover(survivor.data, "--force-new-cluster")["outcome"] == "healthy"
    _start_all(cluster)
    (job,) = (row for row in survivor.request("schedule ls", check=False)["jobs"] if row["name"] == "job")
    assert "has been removed" in job["problem"]
    logs = survivor.request("audit verify", check=False)["logs"]
    assert {row["state"] for row in logs} == {"ok", "missing"}  # its own log, and those of the lost nodes
    for row in logs:
        if row["state"] == "missing":
            survivor.request("audit acknowledge", row["log"], "--reason", "the node was lost")
    survivor.request("audit verify")
    survivor.mount()
    for name, content in files.items():
        if f"/{name}" not in report["damaged_files"]:
            assert (survivor.path / name).read_bytes() == content
    with (survivor.path / "locked").open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
    files["after"] = os.urandom(100_000)
    durably(survivor.path / "after", files["after"])
    wait_until(lambda: "force-new-cluster" in other.log, "a former member explains why it is rejected")
    assert [node["name"] for node in cluster.members(survivor)] == [survivor.name]
    leader.stop()
    other.stop()

    survivor.unmount()
    survivor.stop()
    adopted = recover(survivor.data, *(argument for brick in other.bricks for argument in ("--brick", brick)))
    assert adopted["damaged_files"] == []
    survivor.serve()
    new = cluster.machine()
    new.join(survivor.token())
    new.serve()
    cluster.wait_for_voters(2, survivor)
    new.mount()
    assert {name: (new.path / name).read_bytes() for name in files} == files
