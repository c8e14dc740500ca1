"""The primary keeps sessions for the mounts of other regions exactly as long as those mounts exist."""

from typing import cast

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.gossip import RegionGossip
from dwd.geo.replication.remote_sessions import RemoteSessions
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import Unreachable
from dwd.model.ids import NodeId, SessionId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.cluster.version import DAEMON_LABEL, WITH_MISSING_BYTES, all_nodes_are
from dwd.statemachine.schema.commands import CloseSession, OpenSession, PutNode, SuspendSession
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.region_messages import AskRegions, AskSessions, KnownRegions, LiveSessionsReply
from tests.unit.geo.groups import THREE, TWO, AloneMetadata, group, put_region, regions_of
from tests.unit.statemachine.volume import Volume

GONE, LIVE, LOCAL = (SessionId(bytes([number]) * 16) for number in (1, 2, 3))


class Calls:
    """Region calls to which the second region replies, while the third is unreachable."""

    def __init__(self, remote: Volume) -> None:
        self.asked: list[tuple[SessionId, ...]] = []
        self._remote = RemoteSessions(cast("Metadata", AloneMetadata(remote)), cast("RegionCalls", None))

    async def request(
        self, region: RegionId, request: AskSessions | AskRegions, _: float
    ) -> tuple[LiveSessionsReply | KnownRegions, bytes]:
        """Reply as a node of `region` does."""
        if region != TWO:
            raise Unreachable("it is away")
        if isinstance(request, AskRegions):
            return KnownRegions(()), b""
        self.asked.append(request.sessions)
        return await self._remote.handle_request(request), b""


def open_sessions(volume: Volume) -> set[SessionId]:
    """Return the open mount sessions."""
    return {session for session, _ in volume.state.sessions()} & {GONE, LIVE, LOCAL}


@pytest.fixture
def primary() -> Volume:
    """Return the primary of three regions, with one local mount."""
    volume = group(TWO, THREE)
    volume.do(OpenSession(LOCAL, "/mnt"))
    return volume


@pytest.fixture
def secondary() -> Volume:
    """Return the second region, with two mounts."""
    volume = Volume()
    volume.do(OpenSession(LIVE, "/mnt"))
    volume.do(OpenSession(GONE, "/mnt"))
    return volume


async def test_a_session_ends_when_its_remote_mount_is_gone(primary: Volume, secondary: Volume) -> None:
    """The remote region reports this. A region that has forwarded nothing is not queried."""
    calls = Calls(secondary)
    sessions = RemoteSessions(cast("Metadata", AloneMetadata(primary)), cast("RegionCalls", calls))
    await sessions.end_gone(TWO)
    assert not calls.asked
    for session in (GONE, LIVE, GONE):
        await sessions.open(TWO, session)
    await sessions.end_gone(TWO)
    assert open_sessions(primary) == {LOCAL, GONE, LIVE}
    secondary.do(CloseSession(GONE))
    await sessions.end_gone(TWO)
    assert open_sessions(primary) == {LOCAL, LIVE}


async def test_the_leader_polls_remote_sessions_periodically(
    primary: Volume, secondary: Volume, autojump_clock: MockClock
) -> None:
    """An unreachable region keeps its sessions until it is removed."""
    metadata, calls = cast("Metadata", AloneMetadata(primary)), cast("RegionCalls", Calls(secondary))
    sessions = RemoteSessions(metadata, calls)
    gossip = RegionGossip(regions_of(primary), calls, sessions.end_removed, sessions.end_gone)
    unreachable_session = SessionId(b"a" * 16)
    await sessions.open(TWO, GONE)
    await sessions.open(THREE, unreachable_session)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(gossip.run)
        await trio.sleep(20)
        assert open_sessions(primary) == {LOCAL, GONE}
        secondary.do(CloseSession(GONE))
        await trio.sleep(20)
        assert open_sessions(primary) == {LOCAL}
        assert unreachable_session in {session for session, _ in primary.state.sessions()}
        primary.do(replace(put_region(THREE), admin_state=RegionAdminState.REMOVED))
        await trio.sleep(20)
        assert unreachable_session not in {session for session, _ in primary.state.sessions()}
        nursery.cancel_scope.cancel()


async def test_remote_sessions_are_not_mistaken_for_older_nodes() -> None:
    """Otherwise a multi-node region could never use newer commands after accepting a forwarded change."""
    volume = Volume()
    for node in map(NodeId, (1, 2)):
        volume.do(PutNode(node, f"n{node}", f"h:{node}", "", "", "", NodeAdminState.ACTIVE, witness=False))
        volume.do(OpenSession(SessionId(bytes([10 + node]) * 16), DAEMON_LABEL, node, daemon=True))
    await RemoteSessions(cast("Metadata", AloneMetadata(volume)), cast("RegionCalls", None)).open(TWO, LIVE)
    assert all_nodes_are(volume.state, WITH_MISSING_BYTES)


async def test_the_primary_keeps_the_session_of_a_suspended_mount(primary, secondary):
    """The mount can resume and send a change again."""
    sessions = RemoteSessions(AloneMetadata(primary), Calls(secondary))
    await sessions.open(TWO, LIVE)
    secondary.do(SuspendSession(LIVE))
    await sessions.end_gone(TWO)
    assert LIVE in open_sessions(primary)
