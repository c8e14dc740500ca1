"""Forwarded writes between two clusters while a node of the primary region does not respond."""

import os
import signal

import pytest

from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.long]


def test_a_follower_forwards_writes_whichever_node_of_the_primary_is_stopped(clusters):  # noqa: F811
    east, west = clusters(), clusters()
    east.begin(3, "--region", "east")
    west.begin(3, "--region", "west")
    primary = east.machines[0]
    west.machines[0].request("region add", "--token", primary.request("region token create")["token"])
    primary.request("geo writes", "/", "forward")
    durably(primary.mount() / "ready")
    primary.unmount()
    mount = next(node for node in west.machines if node is not west.leader()).mount()
    wait_until((mount / "ready").exists, "the setting is replicated")
    for node in east.machines:
        durably(mount / f"before-{node.name}")
        os.kill(pid := node.pid, signal.SIGSTOP)
        try:
            durably(mount / node.name, b"data")
        finally:
            os.kill(pid, signal.SIGCONT)
    primary.mount()
    assert {(primary.path / node.name).read_bytes() for node in east.machines} == {b"data"}
