"""The leader's view of its members."""

from dwd.raft.types import Append
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until


@simulated
def test_a_responsive_member_is_not_necessarily_caught_up():
    """It needs an entry of the leader's term, which also restores the vote of a node that lost its log."""
    first, second, third = Cluster(3).nodes
    with third.dropping(Append):
        first.call(first.consensus.transfer, 2)
        until(lambda: second.consensus.leads and second.call(second.consensus.silence_s, 3) < 1)
        assert [second.consensus.has_caught_up(number) for number in (1, 2, 3)] == [True, True, False]
    until(lambda: second.consensus.has_caught_up(3))
