"""What the leader makes of the sessions of nodes that it does not hear."""

from typing import cast

import trio
import trio.testing

from dwd.cluster.offline_sessions import OfflineSessions
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import SessionId
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import OpenSession
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume


async def test_who_is_away_keeps_its_sessions_and_holds_no_orphans(autojump_clock: trio.testing.MockClock) -> None:
    """Its mounts go on however late it comes back; only those of a node that was removed are given up."""
    volume, group = Volume(), FakeGroup(Configuration((ONE, TWO, THREE)), away={TWO})
    for number in (ONE, TWO, THREE):
        volume.do(node(number))
        volume.do(OpenSession(SessionId(bytes([number]) * 16), "mount", number))
    away = OfflineSessions(ONE, cast("Metadata", DirectMetadata(volume)), group.silence_s)

    def with_sessions() -> set[int]:
        return {record.node for _, record in volume.state.sessions() if record.label == "mount"}

    async with trio.open_nursery() as nursery:
        nursery.start_soon(away.run)
        await trio.sleep(100)
        assert with_sessions() == {ONE, TWO, THREE}
        assert away.holding() == {ONE, THREE}
        group.away = set()
        assert away.holding() == {ONE, TWO, THREE}
        volume.do(node(THREE, NodeAdminState.REMOVED))
        await trio.sleep(5)
        assert with_sessions() == {ONE, TWO}
        nursery.cancel_scope.cancel()
    group.away = {TWO}
    assert away.holding() == {ONE, TWO}  # who does not lead has no reason to hear of it
    with trio.move_on_after(85):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(away.run)
            await trio.sleep(80)
            assert away.holding() == {ONE, TWO}  # nor has one that leads anew had the time
