"""Bricks fill, rot, hang or go just when they are needed."""

import threading
from pathlib import Path

import pytest

from dwd.bricks import calls
from dwd.bricks.inventory import ShardInventory
from dwd.bricks.io.directory import open_brick
from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.errors import BrickFault, NoSpace
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB, MIB
from dwd.ports import Brick, BrickSpace
from tests.unit.fixtures.plant import FOUR_TWO, LENGTH, VOLUME, Plant, flip, until
from tests.unit.maintenance.core.compaction import plan_compaction


@pytest.fixture
async def plant(tmp_path: Path) -> Plant:
    """Six bricks, 4+2."""
    return Plant(tmp_path)


async def test_compaction_never_weakens_what_is_safe(plant: Plant) -> None:
    """With one roomy brick left it used to make one copy of 4+2. It takes the others' reserve, or waits."""
    number = plant.make(b"file")
    await plant.write(number)
    await plant.write(number, LENGTH - 100, offset=100)
    plan, _ = plan_compaction(plant.state, SegmentId(0), FOUR_TWO)
    for brick in range(1, 6):
        plant.stand(brick, BrickAdminState.DRAINING)
    with pytest.raises(NoSpace):
        await plant.repacker.perform(plan)
    for brick in range(1, 6):
        plant.stand(brick, BrickAdminState.ACTIVE)
        plant.bricks._places[BrickId(brick)].room = BrickSpace(100 * GIB, MIB, brick)
    assert await plant.repacker.perform(plan) == 1
    assert {segment.protection for segment in plant.state.segments(b"S")} == {FOUR_TWO}
    await plant.check_bytes()


async def test_full_bricks_cost_new_data_width_and_never_margin(plant: Plant) -> None:
    """With one roomy brick left it used to be written as one copy."""

    async def written(free: int, bricks: range) -> Protection:
        for brick in bricks:
            plant.bricks._places[BrickId(brick)].room = BrickSpace(100 * GIB, free, brick)
        return (await plant.write(plant.make(b"%d" % plant.state.index))).protection

    assert await written(0, range(1, 3)) == Protection(2, 2)
    assert await written(MIB, range(3, 4)) == Protection(1, 2)
    with pytest.raises(NoSpace, match="needs 3"):  # nor is the reserve for new data
        await written(MIB, range(4, 5))


async def test_rot_in_three_shards_at_three_places(plant: Plant) -> None:
    """No four shards are whole, but five are at each place."""
    number = plant.make(b"file")
    segment = await plant.write(number, 12 * BLOCK_BYTES)
    for index in range(3):
        flip(plant.shard(segment.id, index), HEADER_BYTES + index * BLOCK_BYTES)
    for _ in range(2):  # who asks again is taken for a stream
        blocks = [await plant.segments.read(segment, block * BLOCK_BYTES, BLOCK_BYTES) for block in range(12)]
        assert b"".join(blocks) == plant.model[number]


async def test_rot_in_more_than_m_shards_is_mended(plant: Plant) -> None:
    """One read of everything gets through it, and all is whole again; it used to be called lost."""
    segment = await plant.write(plant.make(b"file"), 32 * BLOCK_BYTES)
    for index, block in enumerate((0, 7, 3, 3, 5)):
        flip(plant.shard(segment.id, index), HEADER_BYTES + block * BLOCK_BYTES)
    await plant.check_bytes()
    assert len(await plant.segments.verify(segment)) == 5
    assert await plant.segments.is_readable(segment)
    assert await plant.healer.mender.mend_all() == {}
    await plant.check_whole()


async def test_a_lost_brick_is_rebuilt_past_rot_that_nobody_had_met(plant: Plant) -> None:
    """What makes RAID lose data: three whole shards are left, but four are sound at each place."""
    segment = await plant.write(plant.make(b"file"), 32 * BLOCK_BYTES)
    for index in (1, 2):
        flip(plant.shard(segment.id, index), HEADER_BYTES + index * BLOCK_BYTES)
    await plant.destroy(segment.bricks[0])
    plant.add_brick(7)
    await plant.healer.heal()
    await plant.healer.mender.mend_all()
    await plant.check_whole()


async def test_rot_at_one_place_of_three_shards_is_a_loss_and_nothing_is_touched(plant: Plant) -> None:
    """Their other blocks may be all that somebody can save."""
    segment = await plant.write(plant.make(b"file"), 32 * BLOCK_BYTES)
    for index in range(3):
        flip(plant.shard(segment.id, index), HEADER_BYTES + 5 * BLOCK_BYTES)
    before = plant.changes()
    assert not await plant.segments.is_readable(segment)
    assert set(await plant.healer.mender.mend_all()) == {segment.id}
    assert plant.changes() == before


async def test_a_brick_is_removed_while_another_is_listed(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    """That used to end the daemon."""
    take = ShardInventory.take

    async def take_and_remove(census: ShardInventory, brick: Brick) -> None:
        await take(census, brick)
        if brick.id == 1:
            plant.bricks.detach(BrickId(6))

    monkeypatch.setattr(ShardInventory, "take", take_and_remove)
    await plant.healer.heal()
    assert plant.healer.status().surveyed


async def test_a_disk_hangs_under_the_scrub(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    """It goes on to the next shard."""
    segment = await plant.write(plant.make(b"file"))
    revived = threading.Event()
    monkeypatch.setattr(plant.segments.bricks[segment.bricks[0]], "verify_shard", lambda *_: revived.wait(20))
    monkeypatch.setattr(calls, "_ANSWER_S_MAX", 0.05)
    assert "has not responded" in str(await plant.segments.verify_shard(segment, ShardIndex(0)))
    revived.set()


async def test_a_disk_hangs_in_a_removal(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is put there until that has ended."""
    number, revived = BrickId(1), threading.Event()
    monkeypatch.setattr(plant.segments.bricks[number], "remove_shard", lambda *_: revived.wait(20))
    monkeypatch.setattr(calls, "_ANSWER_S_MAX", 0.5)
    with pytest.raises(BrickFault, match="has not responded"):
        await plant.segments.remove_shard(SegmentId(1), ShardIndex(0), number)
    assert plant.bricks.is_late(number)
    revived.set()
    await until(lambda: not plant.bricks.is_late(number))


async def test_a_write_ends_after_its_brick_was_replaced(plant: Plant) -> None:
    """The new one used to take no shard from then on."""
    number = BrickId(1)
    plant.bricks.write_is_late(number, "a write")
    plant._attach(open_brick(plant.path(number), VOLUME, number))
    plant.bricks.write_ended(number, "a write")
    assert number in {taker.brick for taker in plant.bricks.writable()}


async def test_the_only_copy_leaves_an_ejected_brick(tmp_path: Path) -> None:
    """Protection None: it cannot be computed, and used to stay on the failing disk."""
    plant = Plant(tmp_path, bricks=2, protection=Protection(1, 0))
    (failing,) = (await plant.write(plant.make(b"file"))).bricks
    plant.stand(failing, BrickAdminState.EJECTED)
    await plant.healer.heal()
    await plant.destroy(failing)
    await plant.check_whole()
