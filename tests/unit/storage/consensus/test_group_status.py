"""A slow commit is attributed to the node that it waited for."""

from dwd.system.runtime.delays import DELAY_S_MIN, Delays
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, override


@simulated
def test_a_delay_is_attributed_to_the_awaited_node():
    """A leader waits for the follower that replied last, a follower for the leader, and a single node for none."""
    override("dwd.storage.consensus.group_status.DELAYS", delays := Delays())
    cluster = Cluster(1)
    cluster.leader().call(cluster.leader().consensus.waited, 1.0)
    assert delays.since(0) == ()
    cluster.grow(1)
    cluster.write(10)
    for node, awaited in zip(cluster.nodes, "21", strict=True):
        override("dwd.storage.consensus.group_status.DELAYS", delays := Delays())
        node.call(node.consensus.waited, DELAY_S_MIN / 2)
        node.call(node.consensus.waited, 1.0)
        node.call(lambda node=node: node.consensus.waited(2.0, still=True))
        assert {(delay.subject, delay.seconds) for delay in delays.since(0)} == {(awaited, 1.0), (awaited, 2.0)}
