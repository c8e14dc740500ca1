"""What is written while a node or a rack is away survives the loss of any one, once that is back."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio

from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.statemachine.schema.commands import PutBrick
from tests.unit.fixtures.plant import FOUR_TWO, GRACE_S, Plant, until

_TWO_TWO = Protection(2, 2)


def _plant(folder: Path, protection: Protection, level: Level, places: Sequence[str]) -> Plant:
    """A brick at each place, which is a rack and a node."""
    plant = Plant(folder, len(places), protection)
    plant.bricks.spread_over(level)
    for record, place in zip(plant.bricks.records().values(), places, strict=True):
        plant.do(PutBrick(record.id, record.uuid, record.node, 1.0, record.standing, f"eu/{place}", ""))
        plant.stand(record.id, record.standing)
    return plant


def _most_together(plant: Plant, places: Sequence[str]) -> int:
    """Shards of one segment."""
    crowds = (Counter(places[brick - 1] for brick in segment.bricks) for segment in plant.state.segments(b"S"))
    return max(max(crowd.values()) for crowd in crowds)


def _modes(plant: Plant) -> set[tuple[Protection, Protection | None]]:
    return {(segment.protection, segment.wanted) for segment in plant.state.segments(b"S")}


@pytest.mark.parametrize("in_flight", [False, True])
async def test_copies_are_spread_after_a_short_absence(
    tmp_path: Path, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, *, in_flight: bool
) -> None:
    """Also those that are recorded only when the node is back."""
    mock_clock.rate = 10
    places = ["r/a", "r/a", "r/b"]
    plant = _plant(tmp_path, Protection(1, 1), Level.NODE, places)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.mover.run)
        await trio.testing.wait_all_tasks_blocked()
        await plant.hide(3)
        await plant.fill(2, 4096)
        assert _most_together(plant, places) == 2
        with monkeypatch.context() as patch:
            if in_flight:
                patch.setattr(plant.mover, "_chunks", lambda: iter(()))
            await plant.bring_back(3)
            await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(60 if in_flight else 0)
        with trio.fail_after(GRACE_S / 2):
            await until(lambda: _most_together(plant, places) == 1)
        nursery.cancel_scope.cancel()
    await plant.check_bytes()


async def test_one_of_two_nodes_writes_nothing_that_both_cannot_hold(
    tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    """4+2 fits its six bricks, and could never be spread. Neither the writer takes it, nor the healer."""
    mock_clock.rate = 1
    places = ["r/a"] * 6 + ["r/b"] * 2
    plant = _plant(tmp_path, FOUR_TWO, Level.NODE, places)
    for number in (7, 8):
        await plant.hide(number)
    await plant.fill(2, 4096)
    assert _modes(plant) == {(_TWO_TWO, FOUR_TWO)}
    mock_clock.jump(GRACE_S + 1)
    await plant.healer.heal()
    assert (_modes(plant), plant.healer.status().upgraded) == ({(_TWO_TWO, FOUR_TWO)}, 0)
    for number in (7, 8):
        await plant.bring_back(number)
    await plant.mover.rebalance()
    assert _most_together(plant, places) == 2


async def test_while_one_rack_is_left_shards_are_kept_apart_by_node(tmp_path: Path) -> None:
    """At a mode that both racks can hold."""
    places = ["r1/a"] * 4 + ["r1/b"] * 4 + ["r2/c"] * 2
    plant = _plant(tmp_path, FOUR_TWO, Level.RACK, places)
    for number in (9, 10):
        await plant.hide(number)
    await plant.fill(12, 4096)
    assert (_modes(plant), _most_together(plant, places)) == ({(_TWO_TWO, FOUR_TWO)}, 2)
    await plant.bring_back(9)
    assert plant.bricks.domain(BrickId(1)) == plant.bricks.domain(BrickId(5))
