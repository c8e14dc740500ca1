"""Bricks that go on failing are given up; not more of them than a segment can lose."""

from pathlib import Path

import pytest
import trio

from dwd.bricks import bricks as module
from dwd.bricks.conditions import Condition
from dwd.bricks.ejector import Ejector
from dwd.model.errors import BrickFault
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from dwd.placement import health
from tests.unit.fixtures.plant import FOUR_TWO, Plant


async def _fail(plant: Plant, *numbers: int, rounds: int) -> None:
    """So many rounds of the prober, with errors of these bricks in each."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.bricks.run)
        nursery.start_soon(Ejector(plant.metadata, plant.bricks, FOUR_TWO).run)
        for _ in range(rounds):
            for number in numbers:
                plant.bricks.report(BrickId(number), 0.001, BrickFault("Input/output error"))
            await trio.sleep(0.06)
        nursery.cancel_scope.cancel()


def _standings(plant: Plant) -> dict[int, BrickAdminState]:
    found = {record.id: record.standing for record in plant.state.bricks()}
    return {number: standing for number, standing in found.items() if standing is not BrickAdminState.ACTIVE}


async def test_a_brick_that_goes_on_failing_is_ejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing else has to happen for it: first it is suspected, and when that has lasted it is recorded, with why."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    plant = Plant(tmp_path)
    await _fail(plant, 3, rounds=8)
    assert plant.bricks.condition(BrickId(3)).condition is Condition.SUSPECTED
    assert _standings(plant) == {}
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.4)
    plant = Plant(tmp_path / "other")
    await _fail(plant, 3, rounds=16)
    assert _standings(plant) == {3: BrickAdminState.EJECTED}
    record = plant.state.find_brick(BrickId(3))
    assert record is not None
    assert "3 errors within" in record.note
    assert "Input/output error" in record.note
    assert plant.bricks.records()[BrickId(3)].standing is BrickAdminState.EJECTED


async def test_no_more_are_ejected_than_can_be_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three bad disks at once look like one bad cable: 4+2 could not be read without them."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.2)
    plant = Plant(tmp_path)
    await _fail(plant, 1, 2, 3, rounds=12)
    assert _standings(plant) == {}


async def test_a_brick_that_is_taken_back_is_judged_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its cable was changed: the old errors must not eject it again."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.2)
    plant = Plant(tmp_path)
    await _fail(plant, 3, rounds=16)
    assert _standings(plant)[3] is BrickAdminState.EJECTED
    plant.stand(3, BrickAdminState.ACTIVE)
    await _fail(plant, rounds=1)
    assert 3 not in _standings(plant)


async def test_bricks_that_another_group_finds_failing_are_ejected_within_the_same_limit(tmp_path: Path) -> None:
    plant = Plant(tmp_path)
    ejector = Ejector(plant.metadata, plant.bricks, FOUR_TWO)
    await ejector.eject(dict.fromkeys((1, 2, 3), "group 1: 3 errors"))
    assert _standings(plant) == {}
    await ejector.eject({3: "group 1: 3 errors"})
    assert _standings(plant) == {3: BrickAdminState.EJECTED}
