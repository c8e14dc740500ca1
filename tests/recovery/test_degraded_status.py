"""After the loss of a brick or a node, the status reports the current state and the remedy."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster
from tests.mount.volume import Volume, durably, dwd, wait_until


def test_status_names_the_brick_that_blocks_the_repair(volumes: Callable[[], Volume], tmp_path: Path) -> None:
    volume = volumes()
    durably(volume.mount() / "file", os.urandom(1 << 20))
    volume.announce("brick")
    shutil.rmtree(volume.data / "bricks/4")
    wait_until(lambda: volume.request("status", check=False)["healing"]["blocked"], "the repair is blocked")

    (problem,) = (text for text in volume.request("status", check=False)["problems"] if "degraded" in text)
    assert "cannot be repaired: brick 4 is offline" in problem
    assert "`dwd brick replace 4 DIR`" in problem
    detail = dwd("health", "detail", "--json", "--data", volume.data, check=False).stdout
    assert problem in detail
    assert "No action is needed" not in detail
    assert volume.request("heal status")["healing"]["obstacle"] in problem

    volume.request("brick replace", "4", str(tmp_path / "new"), "--wait")
    wait_until(lambda: volume.request("status", check=False)["healing"]["state"] == "whole", "the repair has ended")
    assert volume.request("status")["healing"]["obstacle"] == ""


@pytest.mark.long
def test_every_node_reports_that_no_further_node_can_be_lost(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    assert leader is not None
    follower, stopped = (machine for machine in cluster.machines if machine is not leader)

    def tolerated() -> list[int]:
        return [node.request("status", check=False)["redundancy"]["failures_tolerated"] for node in (leader, follower)]

    wait_until(lambda: tolerated() == [1, 1], "the data survives the loss of a node")
    durably(leader.mount() / "file", os.urandom(1 << 20))
    leader.unmount()
    wait_until(lambda: follower.request("status")["healing"]["state"] == "whole", "a follower knows the leader's view")

    stopped.stop()
    wait_until(lambda: follower.request("status", check=False)["healing"]["blocked"], "the repair is blocked")
    assert tolerated() == [0, 0]
    for machine in (leader, follower):
        problems = machine.request("status", check=False)["problems"]
        assert any(f"cannot be repaired: node {stopped.name} is offline" in problem for problem in problems)
