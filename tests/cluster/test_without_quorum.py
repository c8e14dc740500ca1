"""Admin commands finish in time, with a reason, when there is no quorum or a node hangs."""

import pytest

from tests.cluster.simulated import by_role, in_background, run_dwd, start, start_cluster
from tests.system_simulation.machine.scheduler import now
from tests.system_simulation.scripted import simulated

pytestmark = pytest.mark.long

_UNREACHABLE = 5
_REPLY_S_MAX = 25


def _timed(node, *words, seconds=_REPLY_S_MAX):
    began, result = now(), run_dwd(node, *words)
    assert now() - began < seconds
    return result


def _error(node, *words) -> str:
    status, report = _timed(node, *words)
    assert (status, report["error"]["code"]) == (_UNREACHABLE, "unreachable")
    assert report["error"]["fault"]
    assert report["error"]["remedy"]
    return report["error"]["message"]


@simulated
def test_commands_time_out_without_a_quorum():
    """With two of three nodes down, the error names them and the remedy. So does an offline fsck."""
    nodes = *others, last = start_cluster()[0].region.nodes
    brick = max(row["id"] for row in last.dwd("brick ls")["bricks"])
    last.dwd("snapshot ls")  # brings the node's own state up to date
    for node in others:
        node.stop()
    checking = in_background(_timed, last, "fsck")
    message = _error(last, "brick", "weigh", brick, 2)
    assert "brick weigh cannot complete: the cluster has had no leader for" in message
    assert f"node 1 at {others[0].address}" in message
    assert "may still take effect later" in message
    assert checking()[1]["segments"] == 0
    last.stop()
    assert "the cluster has had no leader since this node started" in _error(last, "fsck")
    start(*nodes)
    assert by_role(last.region)[0].region.voters() == 3


@simulated
def test_commands_do_not_wait_for_a_hung_leader():
    """A forwarded command is retried on the next leader, and fsck finishes despite the unreachable bricks."""
    leader, follower, _ = start_cluster()
    leader.daemon.pause()
    assert "ok" in _timed(follower, "node", "ok-to-stop", leader.name)[1]
    assert "findings_total" in _timed(follower, "fsck", seconds=2 * _REPLY_S_MAX)[1]
    leader.daemon.resume()
    assert by_role(leader.region)[0].region.voters() == 3
