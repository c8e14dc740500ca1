"""The membership service on six real replicas in one process."""

from typing import cast

import pytest

from dwd.cluster.membership import Membership
from dwd.cluster.ports import RaftGroup
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import NodeId
from dwd.raft.configuration import Configuration
from dwd.storage.metadata.metadata import Metadata
from tests.unit.fixtures.cluster_group import FakeGroup, node
from tests.unit.fixtures.ensemble import Ensemble
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume


async def _noop() -> None:
    """Do nothing: no mount caches here."""


@pytest.mark.slow
async def test_six_voters_shrink_and_a_drained_one_is_replaced(ensemble: Ensemble) -> None:
    """The learner keeps applying the log in both roles."""
    await ensemble.make(6)
    volume, leader = Volume(), ensemble.machines[1].running
    for number in range(1, 7):
        volume.do(node(number))
    metadata = cast("Metadata", DirectMetadata(volume))
    service = Membership(cast("RaftGroup", leader), FakeGroup(Configuration()), metadata, _noop, placement=lambda: None)

    async def settles_with(learner: int) -> None:
        await ensemble.write(10)
        await ensemble.equal()
        while await service.step():
            await ensemble.until(lambda: leader.members_settled)
        assert (len(leader.members.voters), leader.members.learners) == (5, (learner,))

    await settles_with(6)
    volume.do(node(2, NodeAdminState.DRAINING))
    await settles_with(2)
    await ensemble.write(10)
    await ensemble.equal()
    assert await service.transfer_to(NodeId(6))
