"""Node commands that are sent to any node, concurrently or just as a node fails."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import size
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """A shared cluster. Every test but the last leaves three running voters."""
    cluster = shared_clusters()
    cluster.begin(3, "--protection", "Replica2")
    return cluster


def _by_role(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """Return the leader and both followers, once all are connected and caught up."""
    wait_until(
        lambda: all(node["connected"] and not node["lag"] for node in cluster.members()), "all nodes are connected", 30
    )
    leader = cluster.leader()
    assert leader is not None
    machine, other = (machine for machine in cluster.machines if machine is not leader)
    return leader, machine, other


@pytest.mark.parametrize("names", [True, False])
def test_a_transfer_through_a_follower_is_applied_once(cluster: Cluster, names: bool) -> None:
    """The follower learns of the new leader before it gets the reply, and must not repeat the transfer."""
    for _ in range(size(2, 5)):
        leader, follower, _ = _by_role(cluster)
        term = leader.request("node ls")["term"]
        report = follower.request("node transfer", *[follower.name] * names)
        assert report["term"] == term + 1
        assert report["name"] == follower.name or not names


def test_concurrent_drains_of_all_nodes_leave_the_last_bricks(cluster: Cluster) -> None:
    """Each drain is checked against the result of the earlier ones."""
    leader, *_ = _by_role(cluster)
    wait_until(lambda: all(node["bricks"] == 2 for node in cluster.members()), "all bricks are known")
    with ThreadPoolExecutor() as pool:
        reports = list(
            pool.map(lambda machine: leader.request("node drain", machine.name, check=False), cluster.machines)
        )
    refusals = [report["error"]["code"] for report in reports if "error" in report]
    for report in reports:
        if "error" not in report:
            leader.request("node undrain", report["name"])
    assert refusals == ["not-safe"]


def test_removal_is_refused_just_after_another_follower_died(cluster: Cluster) -> None:
    """The dead follower was connected a moment ago, but removing the other one would lose the quorum."""
    leader, dead, other = _by_role(cluster)
    dead.kill()
    removal = leader.request("node remove", other.name, "--force", "--dry-run", check=False)
    dead.serve()
    assert removal.get("error", {}).get("code") == "quorum-at-risk"


def test_a_command_sent_just_after_the_leader_died_reaches_the_next_leader(cluster: Cluster) -> None:
    dead, follower, other = _by_role(cluster)
    dead.kill()
    report = follower.request("node ok-to-stop", other.name, check=False)
    dead.serve()
    assert report.get("left") == 1, report


def test_the_leader_can_remove_itself(cluster: Cluster) -> None:
    """The node is disconnected before it gets the reply, and infers the result."""
    leader, follower, _ = _by_role(cluster)
    assert leader.request("node remove", leader.name, "--force", "--yes")["standing"] in {"leaving", "removed"}
    wait_until(lambda: len(cluster.members(follower)) == 2, "the node is removed")
