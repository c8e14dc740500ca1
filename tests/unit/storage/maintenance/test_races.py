"""Bricks that fill up, get corrupted, hang or disappear at the worst moment."""

import threading
from pathlib import Path

import pytest

from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.errors import BrickFault, NoSpace
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB, MIB
from dwd.ports import Brick, BrickSpace
from dwd.storage.bricks import calls
from dwd.storage.bricks.io.directory import open_brick
from dwd.storage.maintenance import presence
from tests.unit.fixtures.storage_node import FOUR_TWO, LENGTH, VOLUME, StorageNode, flip, until
from tests.unit.storage.maintenance.core.compaction import plan_compaction


@pytest.fixture
async def storage(tmp_path: Path) -> StorageNode:
    """Six bricks, 4+2."""
    return StorageNode(tmp_path)


async def test_compaction_never_weakens_protection(storage: StorageNode) -> None:
    """Regression: with free space on only one brick, 4+2 data was rewritten as a single copy.

    Compaction must use the reserve of the other bricks, or wait.
    """
    number = storage.make(b"file")
    await storage.write(number)
    await storage.write(number, LENGTH - 100, offset=100)
    plan, _ = plan_compaction(storage.state, SegmentId(0), FOUR_TWO)
    for brick in range(1, 6):
        storage.stand(brick, BrickAdminState.DRAINING)
    with pytest.raises(NoSpace):
        await storage.compactor.perform(plan)
    for brick in range(1, 6):
        storage.stand(brick, BrickAdminState.ACTIVE)
        storage.bricks._entries[BrickId(brick)].space = BrickSpace(100 * GIB, MIB, brick)
    assert await storage.compactor.perform(plan) == 1
    assert {segment.protection for segment in storage.state.segments(b"S")} == {FOUR_TWO}
    await storage.check_bytes()


async def test_full_bricks_reduce_stripe_width_but_never_redundancy(storage: StorageNode) -> None:
    """Regression: with free space on only one brick, new data was written as a single copy."""

    async def written(free: int, bricks: range) -> Protection:
        for brick in bricks:
            storage.bricks._entries[BrickId(brick)].space = BrickSpace(100 * GIB, free, brick)
        return (await storage.write(storage.make(b"%d" % storage.state.index))).protection

    assert await written(0, range(1, 3)) == Protection(2, 2)
    assert await written(MIB, range(3, 4)) == Protection(1, 2)
    with pytest.raises(NoSpace, match="needs 3"):  # new data may not use the reserve either
        await written(MIB, range(4, 5))


async def test_three_shards_corrupt_at_different_offsets_are_readable(storage: StorageNode) -> None:
    """Fewer than four shards are fully intact, but five are intact at every offset."""
    number = storage.make(b"file")
    segment = await storage.write(number, 12 * BLOCK_BYTES)
    for index in range(3):
        flip(storage.shard(segment.id, index), HEADER_BYTES + index * BLOCK_BYTES)
    for _ in range(2):  # the second pass is treated as a sequential stream
        blocks = [await storage.segments.read(segment, block * BLOCK_BYTES, BLOCK_BYTES) for block in range(12)]
        assert b"".join(blocks) == storage.model[number]


async def test_scattered_corruption_in_more_than_m_shards_is_repaired(storage: StorageNode) -> None:
    """Regression: the segment was declared lost. A full read must succeed, and all shards must be repaired."""
    segment = await storage.write(storage.make(b"file"), 32 * BLOCK_BYTES)
    for index, block in enumerate((0, 7, 3, 3, 5)):
        flip(storage.shard(segment.id, index), HEADER_BYTES + block * BLOCK_BYTES)
    await storage.check_bytes()
    assert len(await storage.segments.verify(segment)) == 5
    assert await storage.segments.is_readable(segment)
    assert await storage.healer.repairer.repair_all() == {}
    await storage.check_intact()


async def test_a_lost_brick_is_rebuilt_despite_latent_corruption(storage: StorageNode) -> None:
    """This case loses data in RAID: only three shards are fully intact, but four are intact at every offset."""
    segment = await storage.write(storage.make(b"file"), 32 * BLOCK_BYTES)
    for index in (1, 2):
        flip(storage.shard(segment.id, index), HEADER_BYTES + index * BLOCK_BYTES)
    await storage.destroy(segment.bricks[0])
    storage.add_brick(7)
    await storage.healer.heal()
    await storage.healer.repairer.repair_all()
    await storage.check_intact()


async def test_an_unrecoverable_segment_is_left_untouched(storage: StorageNode) -> None:
    """Three shards are corrupt at the same offset. Their other blocks may be all that can be salvaged."""
    segment = await storage.write(storage.make(b"file"), 32 * BLOCK_BYTES)
    for index in range(3):
        flip(storage.shard(segment.id, index), HEADER_BYTES + 5 * BLOCK_BYTES)
    before = storage.changes()
    assert not await storage.segments.is_readable(segment)
    assert set(await storage.healer.repairer.repair_all()) == {segment.id}
    assert storage.changes() == before


async def test_healing_survives_a_brick_removal_during_the_inventory(
    storage: StorageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: this crashed the daemon."""
    shards_on = presence.shards_on

    def list_and_remove(brick: Brick):
        if brick.id == 1:
            storage.bricks.detach(BrickId(6))
        return shards_on(brick)

    monkeypatch.setattr(presence, "shards_on", list_and_remove)
    await storage.healer.heal()
    assert storage.healer.status().surveyed


async def test_verifying_a_shard_on_a_hung_disk_times_out(
    storage: StorageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scrub can then continue with the next shard."""
    segment = await storage.write(storage.make(b"file"))
    revived = threading.Event()
    monkeypatch.setattr(storage.segments.bricks[segment.bricks[0]], "verify_shard", lambda *_: revived.wait(20))
    monkeypatch.setattr(calls, "_REPLY_TIMEOUT_S", 0.05)
    assert "has not responded" in str(await storage.segments.verify_shard(segment, ShardIndex(0)))
    revived.set()


async def test_a_hung_shard_removal_blocks_new_writes_to_the_brick(
    storage: StorageNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The brick takes no new shard until the removal returns."""
    number, revived = BrickId(1), threading.Event()
    monkeypatch.setattr(storage.segments.bricks[number], "remove_shard", lambda *_: revived.wait(20))
    monkeypatch.setattr(calls, "_REPLY_TIMEOUT_S", 0.5)
    with pytest.raises(BrickFault, match="has not responded"):
        await storage.segments.remove_shard(SegmentId(1), ShardIndex(0), number)
    assert storage.bricks.is_late(number)
    revived.set()
    await until(lambda: not storage.bricks.is_late(number))


async def test_a_late_write_that_ends_after_replacement_unblocks_the_brick(storage: StorageNode) -> None:
    """Regression: the new brick never accepted a shard."""
    number = BrickId(1)
    storage.bricks.write_is_late(number, "a write")
    storage._attach(open_brick(storage.path(number), VOLUME, number))
    storage.bricks.write_ended(number, "a write")
    assert number in {candidate.brick for candidate in storage.bricks.writable()}


async def test_the_only_copy_is_moved_off_an_ejected_brick(tmp_path: Path) -> None:
    """Regression: with protection None the shard cannot be reconstructed, and it stayed on the failing disk."""
    storage = StorageNode(tmp_path, bricks=2, protection=Protection(1, 0))
    (failing,) = (await storage.write(storage.make(b"file"))).bricks
    storage.stand(failing, BrickAdminState.EJECTED)
    await storage.healer.heal()
    await storage.destroy(failing)
    await storage.check_intact()
