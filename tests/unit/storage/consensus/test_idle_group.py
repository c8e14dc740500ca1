"""An idle group sleeps through ticks at which nothing is due."""

from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.node import RaftNode
from tests.system_simulation.faults import blocked
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until


@simulated
def test_ticks_are_batched_only_while_nothing_is_due():
    """An idle follower wakes once for several ticks; one with waiting reads checks at each tick for a retry."""
    cluster, tick_times = Cluster(3), []
    third, reads = cluster.nodes[2], cluster.nodes[2].consensus.reads

    def tick(node, now_ns=0, original=RaftNode.tick):
        if node.id == 3:
            tick_times.append(now_ns)
        original(node, now_ns)

    RaftNode.tick = tick
    until(lambda: len(tick_times) - len(set(tick_times)) > 10)
    with blocked((third.host, node.host) for node in cluster.nodes):  # its requests are lost
        third.spawn(lambda: reads.barrier(lease=False))
        until(lambda: reads.are_waiting)
        tick_times.clear()
        until(lambda: len(tick_times) > ELECTION_TICKS)
        assert len(tick_times) == len(set(tick_times))
