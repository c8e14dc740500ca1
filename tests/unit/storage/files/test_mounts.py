"""Session ownership, orphan holds and the Welcome message; tests/integration covers the rest."""

from collections.abc import Sequence
from typing import cast
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.model.errors import VolumeMismatch
from dwd.model.ids import ROOT, InodeNumber, NodeId, RequestNumber, SessionId, VolumeId
from dwd.model.limits import WELCOME_PROBLEM_CHARACTERS_MAX, WELCOME_PROBLEMS_MAX
from dwd.statemachine.geo.realms import next_realm
from dwd.statemachine.schema.commands import CloseSession, OpenSession, Unlink
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRealm
from dwd.storage.bricks.roster import BrickRoster
from dwd.storage.consensus.role import NodeRole
from dwd.storage.files import mounts as mounts_module
from dwd.storage.files.apply_events import ApplyEventDispatcher
from dwd.storage.files.mount_metrics import MountMetricsAggregator
from dwd.storage.files.mounts import Mounts, _realms_allow_exclusive, _truncate_problems
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.messages import PROTOCOL_VERSION, Hello, Orphaned, Push
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.fixtures.lone_hooks import ignore, mount_hooks
from tests.unit.statemachine.volume import Volume

ONE, TWO = NodeId(1), NodeId(2)
LOCAL, OFFLINE, OLD, REMOTE, DAEMON = (SessionId(bytes([value]) * 16) for value in range(1, 6))


@attrs.define
class Connection:
    """Records the messages pushed to a mount."""

    pushed: list[Push] = attrs.Factory(list)

    def push(self, message: Push) -> None:
        """Record the message."""
        self.pushed.append(message)

    def disconnect(self) -> None:
        """Do nothing."""


class StartedNode:
    """A node that has just started on a volume: its mounts, its orphans, and its releases to the leader."""

    def __init__(self, volume: Volume, node: NodeId = TWO) -> None:
        self.volume = volume
        self.release_orphans: list[InodeNumber] = []
        self.metadata = metadata = cast("Metadata", DirectMetadata(volume))
        self.orphans = OrphanTracker(metadata, self._send_release)
        role = NodeRole(node, lambda: False, lambda: False)
        self.mounts = Mounts(
            VolumeId(bytes(16)),
            metadata,
            self.orphans,
            cast("SpaceTracker", Mock()),
            MountMetricsAggregator(SystemClock(), 5.0),
            role,
            **mount_hooks(),
        )
        self.dispatcher = ApplyEventDispatcher(
            self.mounts, self.orphans, cast("BrickRoster", None), *[lambda: None] * 3, ignore
        )

    async def _send_release(self, numbers: Sequence[InodeNumber]) -> None:
        self.release_orphans += numbers

    def unlink(self, name: bytes) -> None:
        """Apply the removal of a file's last link by a mount of another node."""
        done = self.volume.do(Unlink(ROOT, name))
        self.dispatcher.applied(self.volume.log[-1], done)

    def connect(self, session: SessionId) -> Connection:
        """Reconnect the mount of a known session."""
        connection = Connection()
        next(mount for mount in self.mounts.all() if mount.session == session).peer = connection
        return connection


def _volume(sessions: dict[SessionId, NodeId]) -> Volume:
    volume = Volume()
    for session, node in sessions.items():
        volume.do(OpenSession(session, "/mnt", node))
    return volume


async def test_a_starting_node_releases_no_orphan_before_it_loads_its_mounts(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A returning mount may have a file open that was unlinked while this node was catching up."""
    node = StartedNode(_volume({LOCAL: TWO}))
    number = node.volume.make(b"open").number
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.orphans.run)
        node.unlink(b"open")
        await trio.sleep(30)
        assert node.release_orphans == []
        node.mounts.load()
        await trio.sleep(30)
        assert node.release_orphans == []
        assert node.orphans.held_by(LOCAL) == [number]
        node.orphans.release(LOCAL, [number])
        await trio.sleep(1)
        assert node.release_orphans == [number]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("node", "expected"), [(ONE, {LOCAL, OLD}), (TWO, {REMOTE}), (NodeId(3), set())])
async def test_a_node_loads_only_its_own_sessions(node: NodeId, expected: set[SessionId]) -> None:
    """Sessions from before clustering belong to the first node; another would close them after the grace period."""
    volume = _volume({LOCAL: ONE, OLD: NodeId(0), REMOTE: TWO})
    volume.do(OpenSession(DAEMON, "", node, daemon=True))
    started_node = StartedNode(volume, node)
    started_node.mounts.load()
    assert {mount.session for mount in started_node.mounts.all()} == expected


async def test_mounts_are_notified_of_all_orphans_after_the_state_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any mount may hold any of them until it sends Release. An offline mount gets them in its Welcome."""
    monkeypatch.setattr(mounts_module, "_ORPHANS_MAX", 2)
    node = StartedNode(_volume({LOCAL: TWO, OFFLINE: TWO}))
    node.mounts.reload()
    assert node.mounts.all() == []
    node.mounts.load()
    connection = node.connect(LOCAL)
    numbers = [node.volume.make(name).number for name in (b"a", b"b", b"c")]
    node.unlink(b"a")
    assert connection.pushed == [Orphaned((numbers[0],))]
    node.orphans.release(LOCAL, numbers)
    for name in (b"b", b"c"):
        node.volume.do(Unlink(ROOT, name))  # arrives by snapshot, not by a command
    connection.pushed.clear()
    node.mounts.reload()
    first, *others = sorted(numbers)
    assert connection.pushed == [Orphaned((first, others[0])), Orphaned((others[1],))]
    node.orphans.release(LOCAL, numbers)
    assert node.orphans.held_by(LOCAL) == []
    assert sorted(node.orphans.held_by(OFFLINE)) == sorted(numbers)


def test_problems_fit_in_a_welcome() -> None:
    """A healthy volume has none. Of many, the first are sent truncated, followed by a count of the rest."""
    assert _truncate_problems(()) == ()
    assert _truncate_problems(["a\x1bb"]) == (r"a\x1bb",)
    problems = _truncate_problems(["x" * 10_000] * (WELCOME_PROBLEMS_MAX + 7))
    assert problems[:-1] == ("x" * WELCOME_PROBLEM_CHARACTERS_MAX,) * WELCOME_PROBLEMS_MAX
    assert problems[-1] == "7 more: see `dwd status`"


def test_a_second_realm_disables_exclusive_caching() -> None:
    """A mount that acknowledges changes locally would allow renames across the realm boundary."""
    volume = Volume()
    assert _realms_allow_exclusive(volume.state)
    volume.do(CreateRegionGroup(b"g" * 16, "here"))
    assert _realms_allow_exclusive(volume.state)
    directory = volume.make(b"d", 0o040755)
    region = volume.state.volume.region
    volume.do(PutRealm(next_realm(volume.state), directory.number, region, 1))
    assert not _realms_allow_exclusive(volume.state)


_RESUMING = Hello(PROTOCOL_VERSION, REMOTE, "/mnt", RequestNumber(9), ())


async def test_a_session_that_moves_here_holds_released_orphans(monkeypatch: pytest.MonkeyPatch) -> None:
    node = StartedNode(_volume({REMOTE: ONE}))
    monkeypatch.setattr(node.metadata, "refresh", AsyncMock(), raising=False)
    monkeypatch.setattr(node.metadata, "epoch", 1, raising=False)
    node.mounts.load()
    number = node.volume.make(b"open").number
    node.unlink(b"open")
    _, welcome = await node.mounts.hello(Connection(), _RESUMING, is_remote=True)
    assert welcome.orphans == (number,)
    await node.orphans._report_all()
    assert node.release_orphans == []

    done = node.volume.do(OpenSession(REMOTE, "/mnt", ONE))
    node.dispatcher.applied(node.volume.log[-1], done)
    await node.orphans._report_all()
    assert (node.mounts.all(), node.release_orphans) == ([], [number])


async def test_a_session_that_expires_while_it_moves_is_not_revived(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its outcomes are gone, so resent requests would be applied twice."""
    node = StartedNode(_volume({REMOTE: ONE}))
    perform = node.metadata.perform

    async def after_expiry(operation: OpenSession | CloseSession) -> object:
        node.volume.do(CloseSession(REMOTE))
        return await perform(operation)

    monkeypatch.setattr(node.metadata, "refresh", AsyncMock(), raising=False)
    monkeypatch.setattr(node.metadata, "perform", after_expiry)
    node.mounts.load()
    with pytest.raises(VolumeMismatch):
        await node.mounts.hello(Connection(), _RESUMING, is_remote=True)
    assert not list(node.volume.state.sessions())


async def test_many_mounts_learn_of_orphans_in_batches():
    node = StartedNode(_volume(dict.fromkeys([LOCAL, *(bytes([200 + n]) * 16 for n in range(4))], TWO)))
    node.mounts.load()
    connection = node.connect(LOCAL)
    numbers = tuple(node.volume.make(name).number for name in (b"a", b"b"))
    node.unlink(b"a")
    node.unlink(b"b")
    assert connection.pushed == []
    await node.mounts._review()
    assert connection.pushed == [Orphaned(numbers)]
