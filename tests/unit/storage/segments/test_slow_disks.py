"""Replicas whose syncs take longer than an election timeout, in a simulated cluster."""

import pytest

from dwd.statemachine.schema.commands import OpenEpoch
from dwd.storage.consensus.replicas import TICK_S
from tests.harness.sizes import sampled
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, override


@pytest.mark.parametrize("quick_s", sampled([60.0, 0.0], 2))
@simulated
def test_a_slow_disk_does_not_cause_an_election_but_a_leader_with_a_hung_disk_is_replaced(quick_s):
    """The leader's disk stalls, then those of all followers, whether or not disks counted as fast before."""
    override("dwd.storage.consensus.durability._FAST_SYNC_S", quick_s)
    cluster = Cluster(3)
    leader, term = cluster.leader(), cluster.leader().consensus.term
    for slow in (cluster.nodes[:1], cluster.nodes[1:]):
        for node in slow:
            node.data_disk.is_hung = True
        began = now()
        leader.submit(OpenEpoch())
        for _ in range(40):
            sleep(TICK_S)
            slow[0].call(lambda: None)
        assert now() - began < 60 * TICK_S  # the event loop has not waited for the disk
        for node in slow:
            node.data_disk.recover()
        cluster.write(20)
        cluster.converge()
        assert (leader.consensus.leads, leader.consensus.term) == (True, term)
    override("dwd.storage.consensus.durability._HANG_S", 10 * TICK_S)
    leader.data_disk.is_hung = True
    leader.submit(OpenEpoch())
    assert cluster.leader(but=leader).consensus.term > term
    cluster.write(10)
    leader.data_disk.recover()
    cluster.converge()
