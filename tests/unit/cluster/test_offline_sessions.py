"""How the leader treats the sessions of unreachable nodes."""

from typing import cast

import trio
import trio.testing

from dwd.cluster.offline_sessions import OfflineSessions
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import SessionId
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import OpenSession
from dwd.storage.metadata.metadata import Metadata
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume


async def test_an_offline_node_keeps_its_sessions_but_holds_no_orphans(autojump_clock: trio.testing.MockClock) -> None:
    """Its mounts continue however late it returns. Only the sessions of a removed node are closed."""
    volume, group = Volume(), FakeGroup(Configuration((ONE, TWO, THREE)), offline={TWO})
    for number in (ONE, TWO, THREE):
        volume.do(node(number))
        volume.do(OpenSession(SessionId(bytes([number]) * 16), "mount", number))
    sessions = OfflineSessions(
        ONE, cast("Metadata", DirectMetadata(volume)), group.silence_s, is_replica=lambda _: True
    )

    def with_sessions() -> set[int]:
        return {record.node for _, record in volume.state.sessions() if record.label == "mount"}

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sessions.run)
        await trio.sleep(100)
        assert with_sessions() == {ONE, TWO, THREE}
        assert sessions.holding() == {ONE, THREE}
        group.offline = set()
        assert sessions.holding() == {ONE, TWO, THREE}
        volume.do(node(THREE, NodeAdminState.REMOVED))
        await trio.sleep(5)
        assert with_sessions() == {ONE, TWO}
        nursery.cancel_scope.cancel()
    group.offline = {TWO}
    assert sessions.holding() == {ONE, TWO}  # a follower does not expect to hear from that node
    with trio.move_on_after(85):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sessions.run)
            await trio.sleep(80)
            assert sessions.holding() == {ONE, TWO}  # and a new leader has not waited long enough yet
