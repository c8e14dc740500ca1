"""What a member of a multi-node group assumes about the time before it started."""

from dwd.system.host.wall_clock import BootClock
from tests.system_simulation.faults import isolated
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster


@simulated
def test_a_restarted_member_assumes_that_a_lease_is_outstanding():
    """It may have accepted an entry just before, so if elected at once it must wait for that lease."""
    follower = Cluster(2).nodes[1]
    with isolated([follower.host]):
        before_ns = follower.call(BootClock().now_ns)
        follower.kill()
        follower.start()
        assert follower.consensus._node._member._clock._took_at >= before_ns
