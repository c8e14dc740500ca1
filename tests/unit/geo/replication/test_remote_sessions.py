"""Sessions that a home keeps for mounts of other regions: as long as the mounts are there, and no longer."""

from typing import cast

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.gossip import RegionGossip
from dwd.geo.replication.remote_sessions import RemoteSessions
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import Unreachable
from dwd.model.ids import NodeId, SessionId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.cluster.version import DAEMON_LABEL, WITH_MISSING_BYTES, all_nodes_are
from dwd.statemachine.schema.commands import CloseSession, OpenSession, PutNode
from dwd.wire.region_messages import AskRegions, AskSessions, KnownRegions, LiveSessionsReply
from tests.unit.geo.groups import THREE, TWO, AloneMetadata, about, group, regions_of
from tests.unit.statemachine.volume import Volume

GONE, STAYS, OURS = (SessionId(bytes([number]) * 16) for number in (1, 2, 3))


class Calls:
    """The second region answers; the third is away."""

    def __init__(self, there: Volume) -> None:
        self.asked: list[tuple[SessionId, ...]] = []
        self._there = RemoteSessions(cast("Metadata", AloneMetadata(there)), cast("RegionCalls", None))

    async def ask(
        self, region: RegionId, request: AskSessions | AskRegions, _: float
    ) -> tuple[LiveSessionsReply | KnownRegions, bytes]:
        """As its node does."""
        if region != TWO:
            raise Unreachable("it is away")
        if isinstance(request, AskRegions):
            return KnownRegions(()), b""
        self.asked.append(request.sessions)
        return await self._there.answer(request), b""


def open_sessions(volume: Volume) -> set[SessionId]:
    """Of mounts."""
    return {session for session, _ in volume.state.sessions()} & {GONE, STAYS, OURS}


@pytest.fixture
def here() -> Volume:
    """The home, with a mount of its own; there are three regions."""
    volume = group(TWO, THREE)
    volume.do(OpenSession(OURS, "/mnt"))
    return volume


@pytest.fixture
def there() -> Volume:
    """The second region, with two mounts."""
    volume = Volume()
    volume.do(OpenSession(STAYS, "/mnt"))
    volume.do(OpenSession(GONE, "/mnt"))
    return volume


async def test_a_session_ends_when_its_mount_is_gone_there(here: Volume, there: Volume) -> None:
    """The other region says so; nobody is asked where nothing was forwarded from."""
    calls = Calls(there)
    sessions = RemoteSessions(cast("Metadata", AloneMetadata(here)), cast("RegionCalls", calls))
    await sessions.end_gone(TWO)
    assert not calls.asked
    for session in (GONE, STAYS, GONE):
        await sessions.open(TWO, session)
    await sessions.end_gone(TWO)
    assert open_sessions(here) == {OURS, GONE, STAYS}
    there.do(CloseSession(GONE))
    await sessions.end_gone(TWO)
    assert open_sessions(here) == {OURS, STAYS}


async def test_the_leader_looks_now_and_then(here: Volume, there: Volume, autojump_clock: MockClock) -> None:
    """A region that cannot be asked keeps its sessions until it is removed."""
    metadata, calls = cast("Metadata", AloneMetadata(here)), cast("RegionCalls", Calls(there))
    sessions = RemoteSessions(metadata, calls)
    news = RegionGossip(regions_of(here), calls, sessions.end_removed, sessions.end_gone)
    away = SessionId(b"a" * 16)
    await sessions.open(TWO, GONE)
    await sessions.open(THREE, away)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(news.run)
        await trio.sleep(20)
        assert open_sessions(here) == {OURS, GONE}
        there.do(CloseSession(GONE))
        await trio.sleep(20)
        assert open_sessions(here) == {OURS}
        assert away in {session for session, _ in here.state.sessions()}
        here.do(replace(about(THREE), standing=RegionAdminState.REMOVED))
        await trio.sleep(20)
        assert away not in {session for session, _ in here.state.sessions()}
        nursery.cancel_scope.cancel()


async def test_they_are_not_taken_for_older_nodes() -> None:
    """Else a region of several nodes, once it has taken a forwarded change, would never log what only new ones know."""
    volume = Volume()
    for node in map(NodeId, (1, 2)):
        volume.do(PutNode(node, f"n{node}", f"h:{node}", "", "", "", NodeAdminState.ACTIVE, witness=False))
        volume.do(OpenSession(SessionId(bytes([10 + node]) * 16), DAEMON_LABEL, node, daemon=True))
    await RemoteSessions(cast("Metadata", AloneMetadata(volume)), cast("RegionCalls", None)).open(TWO, STAYS)
    assert all_nodes_are(volume.state, WITH_MISSING_BYTES)
