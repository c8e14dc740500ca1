"""Holds on garbage collection."""

import trio

from dwd.files.space import AvailableSpace
from dwd.maintenance import garbage_holds
from dwd.statemachine.schema.commands import SetAttributes
from tests.unit.fixtures.plant import NoSpaceKeeper, Plant, until


async def _plant(tmp_path):
    plant = Plant(tmp_path)
    await plant.fill(2)
    return plant, list(plant.model)


async def test_a_hold_keeps_only_what_dies_after_it(tmp_path):
    plant, (early, late) = await _plant(tmp_path)
    plant.do(SetAttributes(early, size=0))
    async with plant.garbage.holds.held():
        await until(lambda: bool(plant.garbage.holds.oldest()))
        plant.do(SetAttributes(late, size=0))
        assert await plant.garbage.collect() == 1
        assert plant.garbage.segments_removed == 1
    assert await plant.garbage.collect() == 0
    assert not list(plant.state.sessions())


async def test_a_full_volume_overrides_a_hold(tmp_path, monkeypatch):
    plant, files = await _plant(tmp_path)
    monkeypatch.setattr(NoSpaceKeeper, "room", lambda _: AvailableSpace(0, 0))
    async with plant.garbage.holds.held():
        plant.do(SetAttributes(files[0], size=0))
        await plant.garbage.collect()
        assert plant.garbage.segments_removed == 1


async def test_a_hold_expires_unless_it_is_renewed(tmp_path, autojump_clock, monkeypatch):
    holds = Plant(tmp_path).garbage.holds

    async def survives():
        async with holds.held():
            for _ in range(30):
                await trio.sleep(10)
                await holds.expire()
            return holds.oldest() is not None

    assert await survives()
    monkeypatch.setattr(garbage_holds, "_RENEWAL_S", 1e6)
    assert not await survives()
