"""The leader heals segments written by any node."""

from pathlib import Path

import trio
import trio.testing
from msgspec.structs import replace

from dwd.model.ids import NO_BRICK
from dwd.statemachine.schema.commands import FileData, StoreData
from tests.unit.fixtures.storage_node import LENGTH, StorageNode, until


async def test_a_shard_left_unplaced_by_another_node_is_rebuilt_soon(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """Regression: healing waited ten minutes, because no local brick or write had failed and only the log shows it."""
    storage = StorageNode(tmp_path)
    number = storage.make(b"file")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.run)
        await until(lambda: storage.healer.status().state == "whole")
        segments, buffer = storage.segments, bytearray(2 * LENGTH)
        written = await segments.write(storage.metadata.new_segment_id(), buffer, LENGTH, segments.protection)
        next(storage.path(written.bricks[0]).glob("shards/*/*")).unlink()
        storage.do(
            StoreData(replace(written, bricks=(NO_BRICK, *written.bricks[1:])), (FileData(number, ((0, LENGTH, 0),)),))
        )
        segments.in_flight.discard(written.id)
        with trio.fail_after(300):
            await until(lambda: not any(NO_BRICK in segment.bricks for segment in storage.state.segments(b"S")))
        nursery.cancel_scope.cancel()
    await storage.check_intact()
