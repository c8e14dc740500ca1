"""What a query waits for, by its level and by what is known of the state's age."""

from collections.abc import Callable

import attrs
import pytest
import trio
import trio.testing

from dwd.metadata.read_consistency import ReadConsistency
from dwd.model.cluster import ReadLevel
from dwd.model.ids import ROOT
from dwd.raft.types import Append, ReadReply
from dwd.statemachine.schema.commands import Command, SetReadLevel, SetVolumeReadLevel
from tests.unit.fixtures.ensemble import Ensemble
from tests.unit.statemachine.volume import Volume


@attrs.define
class Group:
    """What is known of it, and what was asked."""

    alone: bool = False
    asked: list[tuple[Callable[[], None], Callable[[], None]]] = attrs.Factory(list)  # done, failed
    leases: list[bool] = attrs.Factory(list)

    def when_fresh(self, done: Callable[[], None], failed: Callable[[], None], *, lease: bool = True) -> None:
        """Note it."""
        assert done is not failed
        self.asked.append((done, failed))
        self.leases.append(lease)


def _freshness(volume: Volume, group: Group) -> ReadConsistency:
    return ReadConsistency(volume.state, group, group)


def test_a_node_that_is_alone_waits_for_nothing() -> None:
    """Its state is the truth."""
    assert _freshness(Volume(), Group(alone=True)).is_given


@pytest.mark.parametrize(
    ("level", "waits_for"),
    [(ReadLevel.STRONG, ReadLevel.STRONG), (ReadLevel.QUORUM, ReadLevel.QUORUM), (ReadLevel.EVENTUAL, None)],
)
def test_levels(level: ReadLevel, waits_for: ReadLevel | None) -> None:
    """EVENTUAL is bounded by nothing."""
    volume = Volume()
    volume.do(SetVolumeReadLevel(level))
    assert _freshness(volume, Group()).level(ROOT) is waits_for


async def test_local_reads_are_bounded_in_age(autojump_clock: trio.testing.MockClock) -> None:
    """It counts from the question that was answered last; who reads all the time has the next one asked in time."""
    volume, group = Volume(), Group()
    volume.do(SetVolumeReadLevel(ReadLevel.LOCAL))
    freshness = _freshness(volume, group)
    assert freshness.level(ROOT) is ReadLevel.STRONG
    await trio.sleep(1)
    group.asked.pop()[0]()
    assert (freshness.level(ROOT), group.asked) == (None, [])
    await trio.sleep(8)
    assert (freshness.level(ROOT), freshness.level(ROOT), len(group.asked)) == (None, None, 1)
    await trio.sleep(1.5)
    assert freshness.level(ROOT) is ReadLevel.STRONG
    group.asked.pop()[1]()
    assert freshness.level(ROOT) is ReadLevel.STRONG
    group.asked.pop()[0]()
    assert freshness.level(ROOT) is None


async def test_a_follower_that_hears_its_leader_and_lags(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Heartbeats say nothing of how old its state is."""
    await ensemble.make(3)
    ensemble.do(Command(2, SetVolumeReadLevel(ReadLevel.LOCAL)))
    await ensemble.write(1)
    await ensemble.equal()
    third = ensemble.machines[3]
    assert third.state is not None
    deliver = third.deliver
    monkeypatch.setattr(third, "deliver", lambda message: isinstance(message, Append) or deliver(message))
    await ensemble.write(10)
    freshness = ReadConsistency(third.state, third.running.reads, third.running.standing)
    assert freshness.level(ROOT) is ReadLevel.STRONG
    await ensemble.until(lambda: any(isinstance(message, ReadReply) for message in ensemble.seen))
    assert freshness.level(ROOT) is ReadLevel.STRONG
    monkeypatch.setattr(third, "deliver", deliver)
    await ensemble.until(lambda: freshness.level(ROOT) is None)


def test_a_directory_has_its_own_level() -> None:
    """What is set on it counts for it and what is below, and not for the rest."""
    volume = Volume()
    volume.do(SetReadLevel((ROOT,), ReadLevel.EVENTUAL))
    freshness = _freshness(volume, Group())
    assert freshness.level(ROOT) is None
    assert freshness.level(ROOT + 1) is ReadLevel.STRONG  # type: ignore[arg-type]


def test_only_strong_reads_trust_a_clock() -> None:
    """A lease is enough for STRONG; QUORUM takes a round in any case."""
    group = Group()
    freshness = _freshness(Volume(), group)
    freshness.when_fresh(ReadLevel.STRONG, lambda: None, lambda: None)
    freshness.when_fresh(ReadLevel.QUORUM, lambda: None, lambda: None)
    assert group.leases == [True, False]
