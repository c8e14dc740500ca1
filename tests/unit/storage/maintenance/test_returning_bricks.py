"""Unreadable data becomes readable and repairable again once its bricks return."""

from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from dwd.model.errors import BrickFault, SegmentLost
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from tests.unit.fixtures.storage_node import LENGTH, StorageNode

pytestmark = pytest.mark.usefixtures("both_versions")


async def test_a_read_probes_offline_bricks_before_it_fails(tmp_path: Path) -> None:
    """No other probe has run since the brick returned."""
    storage = StorageNode(tmp_path)
    segment = await storage.write(storage.make(b"file"))
    content = bytes(await storage.segments.read(segment, 0, LENGTH))
    for number in segment.bricks[:3]:
        storage.path(number).rename(tmp_path / f"aside-{number}")
        assert not await storage.bricks.inspect(number)
    with pytest.raises(SegmentLost):
        await storage.segments.read(segment, 0, LENGTH)
    (tmp_path / f"aside-{segment.bricks[1]}").rename(storage.path(segment.bricks[1]))
    assert await storage.segments.read(segment, 0, LENGTH) == content


async def test_the_healer_retries_when_a_brick_returns(tmp_path: Path) -> None:
    """Regression: it skipped the segment for ten minutes."""
    storage = StorageNode(tmp_path)
    segment = await storage.write(storage.make(b"file"))
    storage.shard(segment.id, 0).unlink()
    for number in segment.bricks[1:3]:
        await storage.hide(number)
    await storage.healer.heal()
    assert storage.healer.status().unreadable == (segment.id,)
    for number in segment.bricks[1:3]:
        await storage.bring_back(number)
    await storage.healer.heal()
    assert not storage.healer.status().unreadable
    await storage.check_intact()


async def test_a_cancelled_probe_does_not_block_later_probes(tmp_path: Path) -> None:
    """Regression: a probe cancelled before its thread started left the brick marked as hung forever."""
    storage = StorageNode(tmp_path)
    number = min(storage.bricks.online())
    await storage.hide(number)
    with trio.move_on_after(0):
        await storage.bricks.inspect(number)
    await storage.bring_back(number)
    assert number in storage.bricks.online()


async def test_shards_missing_from_the_inventory_go_only_to_the_healer(tmp_path: Path) -> None:
    """Regression: the repairer was notified too, so each shard was rebuilt twice and counted as damage."""
    storage = StorageNode(tmp_path)
    await storage.fill(4)
    for path in storage.path(2).rglob("shards/*/*"):
        path.unlink()
    await storage.healer.heal()
    status = storage.healer.status()
    assert (status.shards_rebuilt, status.repairing.waiting, storage.bricks.faults(BrickId(2))) == (4, 0, 0)


async def test_missing_shards_that_cannot_be_rebuilt_stay_tracked(tmp_path: Path) -> None:
    """Otherwise the next round would report full health, and `what-if` would count shards that do not exist."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    for path in storage.path(2).rglob("shards/*/*"):
        path.unlink()
    storage.stand(2, BrickAdminState.ACTIVE, weight=0.0)
    for _ in range(3):
        await storage.healer.heal()
        assert (storage.healer.status().state, storage.healer.status().no_brick) == ("waiting", 2)
    assert [len((await storage.healer.bad_shards())(segment)) for segment in storage.state.segments(b"S")] == [1, 1]
    storage.stand(2, BrickAdminState.ACTIVE)
    await storage.healer.heal()
    await storage.check_intact()


async def _with_emptied_brick(tmp_path: Path, *, is_listed_before: bool = False) -> StorageNode:
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    if is_listed_before:
        await storage.healer.heal()
    for path in storage.path(2).rglob("shards/*/*"):
        path.unlink()
    return storage


async def test_a_write_in_progress_with_a_low_id_hides_no_missing_shard(tmp_path: Path) -> None:
    storage = await _with_emptied_brick(tmp_path)
    storage.segments.in_flight.add(1)
    await storage.healer.heal()
    assert storage.healer.status().shards_rebuilt == 2


async def test_the_volume_is_not_whole_until_each_brick_has_been_listed(tmp_path: Path) -> None:
    storage = await _with_emptied_brick(tmp_path)
    with patch("dwd.storage.bricks.inventory._next_batch", side_effect=BrickFault("timed out")):
        await storage.healer.heal()
    assert (storage.healer.status().state, storage.healer.status().problem) == ("waiting", "timed out")
    await storage.healer.heal()
    await storage.check_intact()


async def test_the_bricks_are_listed_again_for_a_partition_that_arrives(tmp_path: Path) -> None:
    storage = await _with_emptied_brick(tmp_path, is_listed_before=True)
    storage.healer.relist()
    assert storage.healer.status().state == "healing"
    await storage.healer.heal()
    await storage.check_intact()
