"""The healer and the sweeper report pending work from the moment of a fault until it is corrected."""

import pytest
import trio

from tests.unit.fixtures.storage_node import StorageNode, until

pytestmark = pytest.mark.usefixtures("both_versions")


async def test_a_repair_is_pending_until_every_shard_is_rebuilt(tmp_path):
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(4)
    assert storage.healer.has_pending_work()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.run)
        await until(lambda: not storage.healer.has_pending_work())
        await storage.destroy(2)
        assert storage.healer.has_pending_work()
        await until(lambda: not storage.healer.has_pending_work())
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_sweep_is_pending_at_the_start_and_after_a_brick_returns(tmp_path):
    storage = StorageNode(tmp_path, bricks=6)
    await storage.fill(1)
    assert storage.sweeper.pending() == 6
    await storage.sweeper.round()
    assert storage.sweeper.pending() == 0
    storage.segments.brick_set.renew(2)
    assert storage.sweeper.pending() == 1
