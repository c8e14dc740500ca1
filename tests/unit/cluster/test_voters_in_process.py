"""The membership service in a simulated cluster of six daemons."""

import pytest

from dwd.cluster.membership import with_admin_state
from dwd.model.cluster import NodeAdminState
from dwd.raft.configuration import ChangeKind, MemberChange
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until


@pytest.mark.long
@simulated
def test_six_voters_shrink_and_a_drained_one_is_replaced():
    """The learner keeps applying the log in both roles."""
    cluster = Cluster(6)
    first = cluster.leader()
    leader = first.consensus

    def settles_with(learner):
        until(
            lambda: leader.members_settled and (len(leader.members.voters), leader.members.learners) == (5, (learner,))
        )
        cluster.write(10)
        cluster.converge()

    (learner,) = leader.members.learners
    first.call(leader.change, [MemberChange(ChangeKind.VOTER, learner)])
    assert len(leader.members.voters) == 6
    settles_with(6)
    second = next(record for record in first.state.nodes() if record.id == 2)
    first.submit(with_admin_state(second, NodeAdminState.DRAINING))
    settles_with(2)
    first.call(leader.transfer, 6)
    assert cluster.leader(but=first) is cluster.nodes[5]
