"""Leases of mounts on three nodes: they outlive a leader, and a lost node's mount is waited out."""

from functools import partial

import pytest

from tests.cluster.machines import Cluster
from tests.mount.test_leases import stopped, until_leased, whole, write_next

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_leases_outlive_a_leader_and_end_with_a_node(three: Cluster) -> None:
    """Nothing that was answered under a lease is lost with the leader, or comes out of order."""
    leader = three.leader()
    assert leader is not None
    holder, other = (machine for machine in three.machines if machine is not leader)
    here, there = holder.mount() / "d", other.mount() / "d"
    here.mkdir()
    until_leased(holder.pid, partial(write_next, here))
    before = whole(here)
    for number in range(600):
        if number == 200:
            leader.kill()
        made = write_next(here)
        made.rename(here / "moving")
        (here / "moving").rename(made)
        before.append(made.name)
    assert whole(there) == before

    leader.serve()
    three.wait_for_voters(3)
    until_leased(holder.pid, (here / before[0]).stat)
    with stopped(holder.pid):
        last = write_next(there)
    assert (here / last.name).read_text() == last.name
