"""Whose sessions are whose, who may hold an orphan, and what a Welcome says; the rest is in tests/integration."""

from collections.abc import Sequence
from typing import cast
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.bricks.roster import BrickRoster
from dwd.consensus.role import NodeRole
from dwd.files import mounts as mounts_module
from dwd.files.apply_events import ApplyEventDispatcher
from dwd.files.mount_metrics import MountMetricsAggregator
from dwd.files.mounts import Mounts, _cut, _is_all_ours
from dwd.files.orphans import OrphanTracker
from dwd.files.space import SpaceTracker
from dwd.host.wall_clock import SystemClock
from dwd.metadata.metadata import Metadata
from dwd.model.errors import VolumeMismatch
from dwd.model.ids import ROOT, InodeNumber, NodeId, RequestNumber, SessionId, VolumeId
from dwd.model.limits import WELCOME_PROBLEM_CHARACTERS_MAX, WELCOME_PROBLEMS_MAX
from dwd.statemachine.geo.realms import next_realm
from dwd.statemachine.schema.commands import CloseSession, OpenSession, Unlink
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRealm
from dwd.wire.messages import PROTOCOL_VERSION, Hello, Orphaned, Push
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

ONE, TWO = NodeId(1), NodeId(2)
HERE, AWAY, OLD, ELSEWHERE, DAEMON = (SessionId(bytes([value]) * 16) for value in range(1, 6))


@attrs.define
class Connection:
    """What a mount was told unasked."""

    pushed: list[Push] = attrs.Factory(list)

    def push(self, message: Push) -> None:
        """Note it."""
        self.pushed.append(message)

    def disconnect(self) -> None:
        """Nothing to end."""


class Place:
    """A node that has just started over a volume: its mounts, its orphans, and what the leader heard from it."""

    def __init__(self, volume: Volume, node: NodeId = TWO) -> None:
        self.volume = volume
        self.let_go: list[InodeNumber] = []
        self.metadata = metadata = cast("Metadata", DirectMetadata(volume))
        self.orphans = OrphanTracker(metadata, self._tell)
        part = NodeRole(node, lambda: False, lambda: False)
        self.mounts = Mounts(
            VolumeId(bytes(16)),
            metadata,
            self.orphans,
            cast("SpaceTracker", Mock()),
            MountMetricsAggregator(SystemClock(), 5.0),
            part,
        )
        self.watching = ApplyEventDispatcher(self.mounts, self.orphans, cast("BrickRoster", None), *[lambda: None] * 3)

    async def _tell(self, numbers: Sequence[InodeNumber]) -> None:
        self.let_go += numbers

    def unlink(self, name: bytes) -> None:
        """A file loses its last name by a mount of another node, and this node applies it."""
        done = self.volume.do(Unlink(ROOT, name))
        self.watching.applied(self.volume.log[-1], done)

    def connect(self, session: SessionId) -> Connection:
        """The mount of a session that is known comes back."""
        connection = Connection()
        next(mount for mount in self.mounts.all() if mount.session == session).peer = connection
        return connection


def _volume(sessions: dict[SessionId, NodeId]) -> Volume:
    volume = Volume()
    for session, node in sessions.items():
        volume.do(OpenSession(session, "/mnt", node))
    return volume


async def test_a_node_that_starts_lets_go_of_nothing_before_it_knows_its_mounts(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A mount that comes back may have open what lost its name while this node was catching up."""
    place = Place(_volume({HERE: TWO}))
    number = place.volume.make(b"open").number
    async with trio.open_nursery() as nursery:
        nursery.start_soon(place.orphans.run)
        place.unlink(b"open")
        await trio.sleep(30)
        assert place.let_go == []
        place.mounts.load()
        await trio.sleep(30)
        assert place.let_go == []
        assert place.orphans.held_by(HERE) == [number]
        place.orphans.release(HERE, [number])
        await trio.sleep(1)
        assert place.let_go == [number]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("node", "ours"), [(ONE, {HERE, OLD}), (TWO, {ELSEWHERE}), (NodeId(3), set())])
async def test_a_node_takes_in_its_own_sessions(node: NodeId, ours: set[SessionId]) -> None:
    """Those of before there were several are the first node's: another would close them after the grace."""
    volume = _volume({HERE: ONE, OLD: NodeId(0), ELSEWHERE: TWO})
    volume.do(OpenSession(DAEMON, "", node, daemon=True))
    place = Place(volume, node)
    place.mounts.load()
    assert {mount.session for mount in place.mounts.all()} == ours


async def test_over_another_state_mounts_are_told_of_all_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any of them may be held by any mount then, until it says Release: who is away hears of them in its Welcome."""
    monkeypatch.setattr(mounts_module, "_ORPHANS_MAX", 2)
    place = Place(_volume({HERE: TWO, AWAY: TWO}))
    place.mounts.reload()
    assert place.mounts.all() == []
    place.mounts.load()
    connection = place.connect(HERE)
    numbers = [place.volume.make(name).number for name in (b"a", b"b", b"c")]
    place.unlink(b"a")
    assert connection.pushed == [Orphaned((numbers[0],))]
    place.orphans.release(HERE, numbers)
    for name in (b"b", b"c"):
        place.volume.do(Unlink(ROOT, name))  # what a snapshot has, and no command brought
    connection.pushed.clear()
    place.mounts.reload()
    first, *others = sorted(numbers)
    assert connection.pushed == [Orphaned((first, others[0])), Orphaned((others[1],))]
    place.orphans.release(HERE, numbers)
    assert place.orphans.held_by(HERE) == []
    assert sorted(place.orphans.held_by(AWAY)) == sorted(numbers)


def test_problems_fit_in_a_welcome() -> None:
    """Nothing is said of a sound volume; of very many problems the first, each cut, and how many more there are."""
    assert _cut(()) == ()
    assert _cut(["a\x1bb"]) == (r"a\x1bb",)
    said = _cut(["x" * 10_000] * (WELCOME_PROBLEMS_MAX + 7))
    assert said[:-1] == ("x" * WELCOME_PROBLEM_CHARACTERS_MAX,) * WELCOME_PROBLEMS_MAX
    assert said[-1] == "7 more: see `dwd status`"


def test_borders_of_realms_end_caching() -> None:
    """A mount that answers changes itself would let files be renamed over them."""
    volume = Volume()
    assert _is_all_ours(volume.state)
    volume.do(CreateRegionGroup(b"g" * 16, "here"))
    assert _is_all_ours(volume.state)
    directory = volume.make(b"d", 0o040755)
    ours = volume.state.volume.region
    volume.do(PutRealm(next_realm(volume.state), directory.number, ours, 1))
    assert not _is_all_ours(volume.state)


_RESUMING = Hello(PROTOCOL_VERSION, ELSEWHERE, "/mnt", RequestNumber(9), ())


async def test_a_session_that_moves_here_holds_released_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Place(_volume({ELSEWHERE: ONE}))
    monkeypatch.setattr(place.metadata, "refresh", AsyncMock(), raising=False)
    monkeypatch.setattr(place.metadata, "epoch", 1, raising=False)
    place.mounts.load()
    number = place.volume.make(b"open").number
    place.unlink(b"open")
    _, welcome = await place.mounts.hello(Connection(), _RESUMING, is_remote=True)
    assert welcome.orphans == (number,)
    await place.orphans._tell_all()
    assert place.let_go == []

    done = place.volume.do(OpenSession(ELSEWHERE, "/mnt", ONE))
    place.watching.applied(place.volume.log[-1], done)
    await place.orphans._tell_all()
    assert (place.mounts.all(), place.let_go) == ([], [number])


async def test_a_session_that_expires_while_it_moves_is_not_revived(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its outcomes are gone, so resent requests would be applied twice."""
    place = Place(_volume({ELSEWHERE: ONE}))
    perform = place.metadata.perform

    async def after_expiry(operation: OpenSession | CloseSession) -> object:
        place.volume.do(CloseSession(ELSEWHERE))
        return await perform(operation)

    monkeypatch.setattr(place.metadata, "refresh", AsyncMock(), raising=False)
    monkeypatch.setattr(place.metadata, "perform", after_expiry)
    place.mounts.load()
    with pytest.raises(VolumeMismatch):
        await place.mounts.hello(Connection(), _RESUMING, is_remote=True)
    assert not list(place.volume.state.sessions())
