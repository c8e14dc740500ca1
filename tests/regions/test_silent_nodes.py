"""Forwarded writes between two clusters while a node of the primary region does not respond."""

import pytest

from tests.cluster.simulated import by_role, mount_on
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import settle, start_regions


@pytest.mark.long
@simulated
def test_a_follower_forwards_writes_whichever_node_of_the_primary_is_stopped():
    east, west = start_regions("east", "west", sizes=(3, 3))
    east.dwd("geo writes", "/", "forward")
    settle(east, west)
    mount = mount_on(by_role(west)[1])
    for node in east.nodes:
        mount.write_file(f"/before-{node}", b"")
        node.daemon.pause()
        mount.write_file(f"/{node}", b"data")
        node.daemon.resume()
    assert {east.mount.read_file(f"/{node}") for node in east.nodes} == {b"data"}
