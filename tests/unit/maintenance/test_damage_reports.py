"""Who hears of damage that a node has met, how often, and what happens while nobody can."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import cast

import attrs
import pytest
import trio
from trio.testing import MockClock

from dwd.maintenance import damage_reports
from dwd.maintenance.damage_reports import DamageReports, Shard
from dwd.model.errors import DwError, NotLeader, Unreachable
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.statemachine.schema.state import State


@attrs.frozen
class Known:
    """A segment that has a record."""

    bricks: tuple[BrickId, ...]


class Plant:
    """Reports, and who is told."""

    def __init__(self) -> None:
        self.leads = False
        self.mended: list[Shard] = []
        self.told: list[list[Shard]] = []
        self.failure: DwError | None = None
        state = cast("State", self)
        self.reports = DamageReports(state, lambda: self.leads, lambda s, i: self.mended.append((s, i)), self._tell)

    async def _tell(self, shards: Sequence[Shard]) -> None:
        await trio.lowlevel.checkpoint()
        if self.failure is not None:
            raise self.failure
        self.told.append(list(shards))

    def find_segment(self, segment: SegmentId) -> Known | None:
        """Segments 1 to 9 have a record, with six shards each."""
        return Known(tuple(map(BrickId, range(1, 7)))) if segment in range(1, 10) else None

    def meet(self, *segments: int) -> None:
        """Shard 2 of each is damaged."""
        for segment in segments:
            self.reports.damaged(SegmentId(segment), ShardIndex(2))


@asynccontextmanager
async def running(plant: Plant) -> AsyncIterator[None]:
    """Its task."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.reports.run)
        yield
        nursery.cancel_scope.cancel()


def shards(*segments: int) -> list[Shard]:
    """Shard 2 of each."""
    return [(SegmentId(segment), ShardIndex(2)) for segment in segments]


async def test_the_leader_mends_at_once() -> None:
    """Nobody is told."""
    plant = Plant()
    plant.leads = True
    plant.meet(1, 1)
    assert plant.mended == shards(1, 1)


async def test_a_follower_tells_the_leader_once(autojump_clock: MockClock) -> None:
    """However often a shard is met; again after a while, for then it was not mended."""
    plant = Plant()
    async with running(plant):
        plant.meet(1, 2, 1)
        await trio.sleep(1)
        plant.meet(2, 3)
        await trio.sleep(1)
        assert plant.told == [shards(1, 2), shards(3)]
        await trio.sleep(damage_reports._AGAIN_S)
        plant.meet(1)
        await trio.sleep(1)
    assert plant.told[2:] == [shards(1)]
    assert not plant.mended


@pytest.mark.parametrize("failure", [NotLeader("nobody leads"), Unreachable("gone")])
async def test_what_nobody_hears_is_said_again(failure: DwError, autojump_clock: MockClock) -> None:
    """Until somebody does."""
    plant = Plant()
    plant.failure = failure
    async with running(plant):
        plant.meet(1)
        await trio.sleep(10)
        plant.failure = None
        plant.meet(2)
        await trio.sleep(10)
    assert plant.told == [shards(1, 2)]


async def test_who_comes_to_lead_mends_what_it_could_not_tell(autojump_clock: MockClock) -> None:
    """Its own healer gets it."""
    plant = Plant()
    plant.failure = NotLeader("nobody leads")
    async with running(plant):
        plant.meet(1)
        await trio.sleep(10)
        plant.leads = True
        await trio.sleep(10)
    assert plant.mended == shards(1)
    assert not plant.told


async def test_what_waits_and_what_was_told_is_bounded(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """A disk full of damage costs no memory: what finds no room is met again by another read."""
    monkeypatch.setattr(damage_reports, "_WAITING_MAX", 3)
    monkeypatch.setattr(damage_reports, "_TOLD_MAX", 2)
    monkeypatch.setattr(damage_reports, "_BATCH", 2)
    plant = Plant()
    plant.meet(1, 2, 3, 4, 5)
    assert plant.reports.dropped == 2
    async with running(plant):
        await trio.sleep(1)
        assert plant.told == [shards(1, 2), shards(3)]
        plant.meet(1, 2, 3)  # the first is forgotten
        await trio.sleep(1)
    assert plant.told[2:] == [shards(1)]


async def test_only_shards_that_a_record_names_are_mended() -> None:
    """What was freed meanwhile is nothing."""
    plant = Plant()
    plant.reports.heard([*shards(1, 77), (SegmentId(2), ShardIndex(6))])
    assert plant.mended == shards(1)
