"""What could not be read is not held to be lost once its bricks are back."""

from pathlib import Path

import pytest
import trio

from dwd.model.errors import SegmentLost
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from tests.unit.fixtures.plant import LENGTH, Plant


async def test_a_reader_looks_for_bricks_before_it_gives_up(tmp_path: Path) -> None:
    """Nobody else has looked since one came back."""
    plant = Plant(tmp_path)
    segment = await plant.write(plant.make(b"file"))
    content = bytes(await plant.segments.read(segment, 0, LENGTH))
    for number in segment.bricks[:3]:
        plant.path(number).rename(tmp_path / f"aside-{number}")
        assert not await plant.bricks.inspect(number)
    with pytest.raises(SegmentLost):
        await plant.segments.read(segment, 0, LENGTH)
    (tmp_path / f"aside-{segment.bricks[1]}").rename(plant.path(segment.bricks[1]))
    assert await plant.segments.read(segment, 0, LENGTH) == content


async def test_the_healer_tries_again_when_a_brick_comes(tmp_path: Path) -> None:
    """It used to pass the segment over for ten minutes."""
    plant = Plant(tmp_path)
    segment = await plant.write(plant.make(b"file"))
    plant.shard(segment.id, 0).unlink()
    for number in segment.bricks[1:3]:
        await plant.hide(number)
    await plant.healer.heal()
    assert plant.healer.status().unreadable == (segment.id,)
    for number in segment.bricks[1:3]:
        await plant.bring_back(number)
    await plant.healer.heal()
    assert not plant.healer.status().unreadable
    await plant.check_whole()


async def test_a_look_that_is_cancelled_is_not_the_last(tmp_path: Path) -> None:
    """It never had a thread, and the brick used to count as hanging for ever."""
    plant = Plant(tmp_path)
    number = min(plant.bricks.online())
    await plant.hide(number)
    with trio.move_on_after(0):
        await plant.bricks.inspect(number)
    await plant.bring_back(number)
    assert number in plant.bricks.online()


async def test_what_a_census_misses_is_the_healers_alone(tmp_path: Path) -> None:
    """The mender used to be told of each such shard: both made it, and it was counted as damage."""
    plant = Plant(tmp_path)
    await plant.fill(4)
    for path in plant.path(2).rglob("shards/*/*"):
        path.unlink()
    await plant.healer.heal()
    status = plant.healer.status()
    assert (status.shards_rebuilt, status.mending.waiting, plant.bricks.faults(BrickId(2))) == (4, 0, 0)


async def test_what_an_emptied_brick_cannot_take_is_not_forgotten(tmp_path: Path) -> None:
    """The round after would call all whole, and `what-if` count on shards that are not there."""
    plant = Plant(tmp_path)
    await plant.fill(2)
    for path in plant.path(2).rglob("shards/*/*"):
        path.unlink()
    plant.stand(2, BrickAdminState.ACTIVE, weight=0.0)
    for _ in range(3):
        await plant.healer.heal()
        assert (plant.healer.status().state, plant.healer.status().no_brick) == ("waiting", 2)
    assert [len(plant.healer.bad_shards()(segment)) for segment in plant.state.segments(b"S")] == [1, 1]
    plant.stand(2, BrickAdminState.ACTIVE)
    await plant.healer.heal()
    await plant.check_whole()
