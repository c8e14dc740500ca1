"""When a query must wait, depending on its read level and the known staleness of the state."""

from collections.abc import Callable

import attrs
import pytest
import trio
import trio.testing

from dwd.model.cluster import ReadLevel
from dwd.model.ids import ROOT
from dwd.raft.types import Append, ReadReply
from dwd.statemachine.schema.commands import SetReadLevel, SetVolumeReadLevel
from dwd.storage.metadata.read_consistency import ReadConsistency
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until
from tests.unit.statemachine.volume import Volume


@attrs.define
class FakeGroup:
    """A Raft group that records freshness requests."""

    alone: bool = False
    asked: list[tuple[Callable[[], None], Callable[[], None]]] = attrs.Factory(list)  # done, failed
    leases: list[bool] = attrs.Factory(list)

    def when_fresh(self, done: Callable[[], None], failed: Callable[[], None], *, lease: bool = True) -> None:
        """Record the request."""
        assert done is not failed
        self.asked.append((done, failed))
        self.leases.append(lease)


def _read_consistency(volume: Volume, group: FakeGroup) -> ReadConsistency:
    return ReadConsistency(volume.state, group, group)


def test_a_single_node_is_always_fresh() -> None:
    assert _read_consistency(Volume(), FakeGroup(alone=True)).is_always_fresh


@pytest.mark.parametrize(
    ("level", "waits_for"),
    [(ReadLevel.STRONG, ReadLevel.STRONG), (ReadLevel.QUORUM, ReadLevel.QUORUM), (ReadLevel.EVENTUAL, None)],
)
def test_strong_and_quorum_reads_wait_and_eventual_reads_do_not(level: ReadLevel, waits_for: ReadLevel | None) -> None:
    volume = Volume()
    volume.do(SetVolumeReadLevel(level))
    assert _read_consistency(volume, FakeGroup()).level(ROOT) is waits_for


async def test_local_reads_have_bounded_staleness(autojump_clock: trio.testing.MockClock) -> None:
    """Age counts from the last confirmed request. Under constant reads, the next request is sent early enough."""
    volume, group = Volume(), FakeGroup()
    volume.do(SetVolumeReadLevel(ReadLevel.LOCAL))
    consistency = _read_consistency(volume, group)
    assert consistency.level(ROOT) is ReadLevel.STRONG
    await trio.sleep(1)
    group.asked.pop()[0]()
    assert (consistency.level(ROOT), group.asked) == (None, [])
    await trio.sleep(8)
    assert (consistency.level(ROOT), consistency.level(ROOT), len(group.asked)) == (None, None, 1)
    await trio.sleep(1.5)
    assert consistency.level(ROOT) is ReadLevel.STRONG
    group.asked.pop()[1]()
    assert consistency.level(ROOT) is ReadLevel.STRONG
    group.asked.pop()[0]()
    assert consistency.level(ROOT) is None


@simulated
def test_heartbeats_do_not_make_a_lagging_follower_fresh():
    cluster = Cluster(3)
    third = cluster.nodes[2]
    cluster.leader().submit(SetVolumeReadLevel(ReadLevel.LOCAL))
    cluster.write(1)
    cluster.converge()
    consistency = ReadConsistency(third.state, third.consensus.reads, third.consensus.status)
    with third.dropping(Append):
        cluster.write(10)
        cluster.received.clear()
        assert third.call(consistency.level, ROOT) is ReadLevel.STRONG
        until(lambda: any(isinstance(message, ReadReply) and message.to == 3 for message in cluster.received))
        assert third.call(consistency.level, ROOT) is ReadLevel.STRONG
    until(lambda: third.call(consistency.level, ROOT) is None)


def test_a_directory_level_overrides_the_volume_level() -> None:
    """Other inodes keep the volume's level."""
    volume = Volume()
    volume.do(SetReadLevel((ROOT,), ReadLevel.EVENTUAL))
    consistency = _read_consistency(volume, FakeGroup())
    assert consistency.level(ROOT) is None
    assert consistency.level(ROOT + 1) is ReadLevel.STRONG  # type: ignore[arg-type]


def test_only_strong_reads_rely_on_the_leader_lease() -> None:
    """QUORUM always needs a round of messages."""
    group = FakeGroup()
    consistency = _read_consistency(Volume(), group)
    consistency.when_fresh(ReadLevel.STRONG, lambda: None, lambda: None)
    consistency.when_fresh(ReadLevel.QUORUM, lambda: None, lambda: None)
    assert group.leases == [True, False]
