"""Node commands that are sent to any node, concurrently or just as a node fails."""

import pytest

from tests.cluster.simulated import by_role, in_background, run_dwd, start_cluster
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated

pytestmark = pytest.mark.long


def _cluster():
    return start_cluster(3, "--protection", "Replica2")


@simulated
def test_a_transfer_through_a_follower_is_applied_once():
    """The follower learns of the new leader before it gets the reply, and must not repeat the transfer."""
    region = _cluster()[0].region
    for names in (True, False) * 5:
        leader, follower, _ = by_role(region)
        term = leader.dwd("node ls")["term"]
        report = follower.dwd("node transfer", *[follower.name] * names)
        assert report["term"] == term + 1
        assert report["name"] == follower.name or not names


@simulated
def test_concurrent_drains_of_all_nodes_leave_the_last_bricks():
    """Each drain is checked against the result of the earlier ones."""
    nodes = _cluster()
    reports = [drain()[1] for drain in [in_background(run_dwd, nodes[0], "node", "drain", node) for node in nodes]]
    assert [report["error"]["code"] for report in reports if "error" in report] == ["not-safe"]


@simulated
def test_removal_is_refused_just_after_another_follower_died():
    """The dead follower was connected a moment ago, but removing the other one would lose the quorum."""
    leader, dead, other = _cluster()
    dead.kill()
    with pytest.raises(CommandFailed, match="quorum-at-risk"):
        leader.dwd("node remove", other, "--force", "--dry-run")


@simulated
def test_a_command_sent_just_after_the_leader_died_reaches_the_next_leader():
    dead, follower, other = _cluster()
    dead.kill()
    assert follower.dwd("node ok-to-stop", other)["left"] == 1


@simulated
def test_the_leader_can_remove_itself():
    """The node is disconnected before it gets the reply, and infers the result."""
    leader, follower, _ = _cluster()
    assert leader.dwd("node remove", leader, "--force")["standing"] in {"leaving", "removed"}
    wait_until(lambda: len(follower.dwd("node ls")["nodes"]) == 2, "the node is removed")
