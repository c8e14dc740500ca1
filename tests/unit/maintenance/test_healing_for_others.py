"""The leader heals what any node has written."""

from pathlib import Path

import trio
import trio.testing
from msgspec.structs import replace

from dwd.model.ids import NO_BRICK
from dwd.statemachine.schema.commands import FileData, StoreData
from tests.unit.fixtures.plant import LENGTH, Plant, until


async def test_what_another_node_left_out_is_completed_soon(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """Here no brick has changed and no write has failed: only the log tells of it. It used to wait for ten minutes."""
    mock_clock.rate = 10
    plant = Plant(tmp_path)
    number = plant.make(b"file")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.healer.run)
        await until(lambda: plant.healer.status().state == "whole")
        segments, buffer = plant.segments, bytearray(2 * LENGTH)
        whole = await segments.write(plant.metadata.new_segment_id(), buffer, LENGTH, segments.protection)
        next(plant.path(whole.bricks[0]).glob("shards/*/*")).unlink()
        plant.do(
            StoreData(replace(whole, bricks=(NO_BRICK, *whole.bricks[1:])), (FileData(number, ((0, LENGTH, 0),)),))
        )
        segments.in_flight.discard(whole.id)
        with trio.fail_after(300):
            await until(lambda: not any(NO_BRICK in one.bricks for one in plant.state.segments(b"S")))
        nursery.cancel_scope.cancel()
    await plant.check_whole()
