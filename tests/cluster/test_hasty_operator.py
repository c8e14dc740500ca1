"""Verbs about nodes, given at any node and in the very moment in which one fails."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import size
from tests.mount.volume import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Every test but the last leaves three nodes that run and vote."""
    made = shared_clusters()
    made.begin(3, "--protection", "Replica2")
    return made


def _by_role(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """The leader, and the two that follow, when all are heard."""
    wait_until(lambda: all(node["connected"] and not node["lag"] for node in cluster.members()), "all are heard", 30)
    leader = cluster.leader()
    assert leader is not None
    one, other = (machine for machine in cluster.machines if machine is not leader)
    return leader, one, other


@pytest.mark.parametrize("names", [True, False])
def test_a_transfer_through_a_follower(cluster: Cluster, names: bool) -> None:
    """That hears of the new leader before it has the answer: it is done all the same, and once."""
    for _ in range(size(2, 5)):
        leader, asker, _ = _by_role(cluster)
        term = leader.ask("node ls")["term"]
        report = asker.ask("node transfer", *[asker.name] * names)
        assert report["term"] == term + 1
        assert report["name"] == asker.name or not names


def test_all_are_drained_at_once(cluster: Cluster) -> None:
    """Each is judged by what those before it have left: the last bricks stay."""
    leader, *_ = _by_role(cluster)
    wait_until(lambda: all(node["bricks"] == 2 for node in cluster.members()), "all bricks are known")
    with ThreadPoolExecutor() as at_once:
        reports = list(at_once.map(lambda one: leader.ask("node drain", one.name, check=False), cluster.machines))
    refusals = [report["error"]["code"] for report in reports if "error" in report]
    for report in reports:
        if "error" not in report:
            leader.ask("node undrain", report["name"])
    assert refusals == ["not-safe"]


def test_a_follower_has_just_died(cluster: Cluster) -> None:
    """It was heard a moment ago: without the other one nothing could be decided."""
    leader, dead, other = _by_role(cluster)
    dead.kill()
    removal = leader.ask("node remove", other.name, "--force", "--dry-run", check=False)
    dead.serve()
    assert removal.get("error", {}).get("code") == "quorum-at-risk"


def test_the_leader_has_just_died(cluster: Cluster) -> None:
    """The next one answers."""
    dead, asker, other = _by_role(cluster)
    dead.kill()
    report = asker.ask("node ok-to-stop", other.name, check=False)
    dead.serve()
    assert report.get("left") == 1, report


def test_the_leader_is_asked_to_remove_itself(cluster: Cluster) -> None:
    """It is hung up on before it has the answer, and knows what that would be."""
    going, stays, _ = _by_role(cluster)
    assert going.ask("node remove", going.name, "--force", "--yes")["standing"] in {"leaving", "removed"}
    wait_until(lambda: len(cluster.members(stays)) == 2, "it is removed")
