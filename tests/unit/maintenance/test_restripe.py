"""With too few bricks for good, what is stored gets the strongest mode that fits; on real brick folders."""

from pathlib import Path

import pytest
import trio

from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB
from dwd.placement.capacity import reserve_bytes
from dwd.ports import BrickSpace
from tests.unit.fixtures.plant import FOUR_TWO, GRACE_S, Plant


async def _healed(plant: Plant) -> set[tuple[Protection, Protection | None]]:
    """What segments have and are meant to have, once healing has nothing left to do."""
    await plant.bricks.measure()
    for _ in range(3):
        await plant.healer.heal()
    await plant.garbage.collect()
    return {(segment.protection, segment.wanted) for segment in plant.state.segments(b"S")}


async def test_five_bricks_for_good_survive_two_losses_again(tmp_path: Path) -> None:
    """4+2 with five shards survives one; 3+2 is a fallback, and is counted as one until there is a sixth brick."""
    plant = Plant(tmp_path)
    await plant.fill(3)
    await plant.destroy(3)
    assert await _healed(plant) == {(Protection(3, 2), FOUR_TWO)}
    status = plant.healer.status()
    assert (status.waiting_segments, status.no_brick, status.fallback, status.failed) == (0, 0, 3, 0)
    for number in (1, 2):
        await plant.hide(number)
    await plant.check_bytes()
    for number in (1, 2):
        await plant.bring_back(number)
    plant.add_brick(7)
    assert await _healed(plant) == {(FOUR_TWO, None)}
    await plant.check_whole()


async def test_an_ejected_brick_is_emptied_without_a_spare(tmp_path: Path) -> None:
    """Its shards can still be read, and are not counted on."""
    plant = Plant(tmp_path)
    await plant.fill(2)
    plant.stand(3, BrickAdminState.EJECTED)
    assert await _healed(plant) == {(Protection(3, 2), FOUR_TWO)}
    assert 3 not in {number for number, _, _ in plant.files()}
    await plant.check_bytes()


async def test_what_has_a_brick_is_rebuilt_first(tmp_path: Path) -> None:
    """Two are lost and one comes: the last margin is not kept waiting for the longer way."""
    plant = Plant(tmp_path)
    await plant.fill(2)
    await plant.destroy(1)
    await plant.destroy(2)
    plant.add_brick(7)
    await plant.healer.heal()
    assert (plant.healer.status().shards_rebuilt, plant.healer.status().upgraded) == (2, 0)
    assert await _healed(plant) == {(Protection(3, 2), FOUR_TWO)}
    await plant.check_bytes()


async def test_a_brick_that_is_only_missing_is_waited_for(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """However long: its node may be at maintenance, and to replace it costs a sixth of what this would, twice."""
    mock_clock.rate = 1
    plant = Plant(tmp_path)
    await plant.fill(2)
    await plant.hide(3)
    mock_clock.jump(GRACE_S + 1)
    assert await _healed(plant) == {(FOUR_TWO, None)}
    assert plant.healer.status().no_brick == 2


async def test_nothing_is_written_anew_that_would_be_no_safer(tmp_path: Path) -> None:
    """Two of three copies are all that two bricks can hold."""
    plant = Plant(tmp_path, 3, Protection(1, 2))
    await plant.fill(1)
    await plant.destroy(3)
    assert await _healed(plant) == {(Protection(1, 2), None)}


async def test_it_does_not_fill_the_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A narrower mode takes more room: where little is left, shards go on waiting for a brick."""
    plant = Plant(tmp_path)
    await plant.fill(2)
    await plant.destroy(3)
    little = BrickSpace(total=GIB, free=reserve_bytes(GIB) + 1, device=1)
    monkeypatch.setattr(plant.bricks, "rooms", lambda: dict.fromkeys(plant.bricks.online(), little))
    assert await _healed(plant) == {(FOUR_TWO, None)}
    assert plant.healer.status().no_brick == 2
