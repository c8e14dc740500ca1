"""Healing on real brick directories."""

from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.lowlevel

from dwd.model.errors import NoSpace
from dwd.model.ids import NO_BRICK, BrickId, ShardIndex
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import Command, MigrateShards, SetAttributes
from dwd.storage.maintenance.healing import Healer
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.storage_node import GRACE_S, LENGTH, StorageNode, flip, migrated, until

pytestmark = pytest.mark.usefixtures("both_versions")


async def test_a_healthy_volume_needs_no_healing(tmp_path: Path) -> None:
    """A round counts the intact segments and writes nothing."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    before = storage.changes()
    await storage.healer.heal()
    status = storage.healer.status()
    assert (status.state, status.segments, status.waiting_segments, status.surveyed) == ("whole", 3, 0, True)
    assert storage.changes() == before


async def test_a_permanently_lost_brick_is_rebuilt_on_a_spare(tmp_path: Path) -> None:
    """Its shards are reconstructed on another brick, and the records are updated."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(6)
    await storage.destroy(2)
    await storage.healer.heal()
    await storage.check_intact()
    assert not any(2 in segment.bricks for segment in storage.state.segments(b"S"))
    assert storage.healer.status().state == "whole"


async def test_an_offline_brick_is_rebuilt_only_after_the_grace_period(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(6)
    await storage.hide(2)
    await storage.healer.heal()
    assert storage.healer.status().shards_rebuilt == 0
    assert storage.healer.status().offline > 0
    virtual_clock.jump(GRACE_S + 1)
    await storage.healer.heal()
    await storage.check_intact()


async def test_the_least_protected_segments_are_healed_first(tmp_path: Path) -> None:
    """All segments with two missing shards are healed before any with one missing shard."""
    storage = StorageNode(tmp_path, bricks=8)
    segments = await storage.fill(10)
    await storage.destroy(1)
    await storage.destroy(2)
    missing = {s: sum(b in {1, 2} for b in found.bricks) for s in segments if (found := storage.state.find_segment(s))}
    order: list[int] = []

    def record_order(command: Command) -> None:
        if migrated(command):
            order.extend(missing[segment] for segment in migrated(command))

    storage.log.before = record_order
    await storage.healer.heal()
    assert set(order) == {1, 2}
    assert order == sorted(order, reverse=True)
    await storage.check_intact()


async def test_healing_waits_for_a_spare_brick(tmp_path: Path) -> None:
    """With 4+2 on six bricks and one lost, the volume is reported as degraded until a brick is added."""
    storage = StorageNode(tmp_path)
    await storage.fill(5)
    await storage.destroy(3)
    await storage.healer.heal()
    status = storage.healer.status()
    assert (status.state, status.waiting_segments, status.no_brick) == ("waiting", 5, 5)
    assert status.by_margin == {1: 5}
    storage.add_brick(7)
    await storage.healer.heal()
    assert storage.healer.status().state == "whole"
    await storage.check_intact()


async def test_unplaced_shards_are_rebuilt(tmp_path: Path) -> None:
    """A segment that was written while a brick was failing writes gets its full width."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    record = storage.state.find_segment(segment)
    assert record is not None
    storage.shard(segment, 3).unlink()
    new = tuple(NO_BRICK if i == 3 else brick for i, brick in enumerate(record.bricks))
    storage.do(MigrateShards(segment, record.bricks, new))
    await storage.healer.heal()
    await storage.check_intact()


async def test_a_returned_brick_receives_only_its_missing_shards(tmp_path: Path) -> None:
    """Shards of segments that were freed in the meantime are removed. Nothing else is touched."""
    storage = StorageNode(tmp_path)
    segments = await storage.fill(8)
    await storage.healer.heal()
    await storage.hide(4)
    dead = next(iter(storage.model))
    storage.do(SetAttributes(dead, size=0))
    storage.model[dead] = b""
    await storage.garbage.collect()
    missing = [storage.path(4) / path for path in _remove_two(storage.directory / "hidden-4", segments[0])]
    before = {
        path: when for path, when in storage.changes().items() if storage.directory / "hidden-4" not in path.parents
    }
    await storage.bring_back(4)
    returned = storage.changes()
    await storage.healer.heal()
    await storage.sweeper.sweep(BrickId(4), at_once=True)
    await storage.check_intact()
    assert storage.healer.status().shards_rebuilt == 2
    after = storage.changes()
    assert set(after) - set(returned) == set(missing)
    assert before.items() <= after.items()
    assert all(after[path] == returned[path] for path in after if path not in missing)


async def test_a_returned_brick_is_not_reported_healthy_before_its_inventory(tmp_path: Path) -> None:
    """This holds from its return to the end of the inventory, regardless of the result of the previous round."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.hide(4)
    await storage.healer.heal()
    next((storage.directory / "hidden-4").rglob("shards/*/*")).unlink()
    await storage.bring_back(4)
    states = set[str]()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.heal)
        while storage.healer.status().shards_rebuilt == 0:
            states.add(storage.healer.status().state)
            await trio.sleep(0.001)
    assert states == {"healing"}
    await storage.healer.repairer.repair_all()  # process the damage that the round reported
    assert storage.healer.status().state == "whole"


def _remove_two(brick: Path, spared: int) -> list[Path]:
    """Remove two shards that do not belong to segment `spared`, and return their paths relative to the brick."""
    chosen = [path for path in sorted(brick.rglob("shards/*/*")) if f"{spared:016x}" not in path.name][:2]
    for path in chosen:
        path.unlink()
    return [path.relative_to(brick) for path in chosen]


async def test_an_emptied_brick_is_refilled_in_place(tmp_path: Path) -> None:
    """A brick whose directory was replaced by an empty one gets all its shards back, even after a restart."""
    storage = StorageNode(tmp_path)
    await storage.fill(6)
    for path in storage.path(5).rglob("shards/*/*"):
        path.unlink()
    storage.restart()
    await storage.healer.heal()
    await storage.check_intact()


async def test_damage_found_by_a_read_is_repaired_in_place(tmp_path: Path) -> None:
    """The read returns correct data despite the flipped byte."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    path = storage.shard(segment, 1)
    intact = path.read_bytes()
    flip(path)
    await storage.check_bytes()
    assert storage.healer.status().repairing.waiting == 1
    assert [
        (await storage.healer.bad_shards())(record) for record in storage.state.segments(b"S") if record.id == segment
    ] == [{1}]
    assert await storage.healer.repairer.repair_all() == {}
    assert path.read_bytes() == intact
    assert storage.healer.status().repairing.repaired == 1
    await storage.check_intact()


async def test_damage_in_a_claimed_segment_is_repaired_soon_after_release(tmp_path: Path) -> None:
    """A claim for a move is brief, so the long backoff for a failing brick does not apply."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    flip(storage.shard(segment, 1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.repairer.run)
        with storage.claims.claim(segment):
            storage.healer.damaged(segment, ShardIndex(1))
            await _until(lambda: storage.healer.status().repairing.stuck)
        await _until(lambda: storage.healer.status().repairing.repaired)
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_deferred_repair_is_retried_in_the_next_term(tmp_path: Path) -> None:
    storage = StorageNode(tmp_path)
    segment, repairer = (await storage.fill(1))[0], storage.healer.repairer
    flip(storage.shard(segment, 1))
    with storage.claims.claim(segment):
        storage.healer.damaged(segment, ShardIndex(1))
        assert await repairer.repair_all()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(repairer.run)
        await _until(lambda: repairer.status().repaired)
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_false_damage_report_causes_no_write(tmp_path: Path) -> None:
    """A shard that verifies as intact is left alone, as is a segment that no longer exists."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    before = storage.shard(segment, 0).stat().st_ctime_ns
    storage.healer.damaged(segment, ShardIndex(0))
    storage.healer.damaged(storage.metadata.new_segment_id(), ShardIndex(0))
    assert await storage.healer.repairer.repair_all() == {}
    assert storage.shard(segment, 0).stat().st_ctime_ns == before
    assert storage.healer.status().repairing.repaired == 0


async def test_the_repair_queue_is_bounded(tmp_path: Path) -> None:
    """A badly damaged brick must not exhaust memory. Dropped damage is found again later."""
    storage = StorageNode(tmp_path)
    for _ in range(17_000):
        storage.healer.damaged(storage.metadata.new_segment_id(), ShardIndex(0))
    assert storage.healer.status().repairing.waiting == 4096
    assert storage.healer.status().repairing.dropped == 17_000 - 16_384


async def test_a_lost_segment_does_not_block_healing_of_others(tmp_path: Path) -> None:
    """Two damaged shards and a missing one exceed m, so the segment is reported as unreadable."""
    storage = StorageNode(tmp_path, bricks=7)
    segments = await storage.fill(6)
    victim = segments[2]
    await storage.destroy(1)
    record = storage.state.find_segment(victim)
    assert record is not None
    intact = [i for i, brick in enumerate(record.bricks) if brick in storage.bricks.online()]
    for index in intact[: 3 - (len(record.bricks) - len(intact))]:
        flip(storage.shard(victim, index))
    await storage.healer.heal()
    await storage.healer.repairer.repair_all()
    for segment in storage.state.segments(b"S"):
        assert segment.id == victim or 1 not in segment.bricks
    lost_by_records = sum(1 in s.bricks for s in storage.state.segments(b"S"))
    status = storage.healer.status()
    assert status.lost == lost_by_records
    assert (status.lost == 1) == (1 in record.bricks)
    assert status.lost == 0 or status.unreadable == (victim,)


async def test_an_unrepairable_segment_is_not_retried_in_a_loop(tmp_path: Path) -> None:
    """An attempt reports the other bad shards of the segment. Those reports wait for the same later retry."""
    storage = StorageNode(tmp_path, bricks=7)
    victim = (await storage.fill(1))[0]
    for index in range(3):
        flip(storage.shard(victim, index))
    storage.healer.damaged(victim, ShardIndex(0))
    with trio.fail_after(20):
        assert set(await storage.healer.repairer.repair_all()) == {victim}
    storage.healer.damaged(victim, ShardIndex(0))
    assert storage.healer.status().repairing.waiting == 0
    assert storage.healer.status().repairing.stuck == 1


async def test_healing_retries_after_a_full_target_brick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The full brick is reported as the problem, no data is lost, and the next round succeeds."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    await storage.destroy(6)
    storage.add_brick(7)
    brick = storage.bricks.find(BrickId(7))

    def full(*_: object) -> None:
        raise NoSpace("brick 7 is full")

    with monkeypatch.context() as patch:
        patch.setattr(brick, "write_shard", full)
        await storage.healer.heal()
    status = storage.healer.status()
    assert status.failed > 0
    assert "full" in status.problem
    await storage.check_bytes()
    await storage.bricks.measure()
    await storage.healer.heal()
    await storage.check_intact()


async def test_a_crash_before_the_record_update_leaves_only_an_orphan(tmp_path: Path) -> None:
    """The shard was rebuilt but never recorded. The restarted daemon sweeps it and rebuilds it again."""
    storage = StorageNode(tmp_path, bricks=8)
    await storage.fill(6)
    await storage.destroy(1)

    class Killed(BaseException):
        pass

    def kill(command: Command) -> None:
        if migrated(command):
            raise Killed

    storage.log.before = kill
    with pytest.raises(BaseExceptionGroup):
        await storage.healer.heal()
    storage.log.before = lambda _: None
    storage.log._batch.clear()
    assert storage.files() - storage.named()
    storage.restart()
    for number in storage.bricks.online():
        await storage.sweeper.sweep(number, at_once=True)
    assert storage.files() == storage.named()
    await storage.healer.heal()
    await storage.check_intact()


async def test_a_rebuilt_shard_is_removed_if_its_segment_was_freed(tmp_path: Path) -> None:
    """The segment dies between the rebuild and MigrateShards, so the command is refused."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(4)
    await storage.destroy(1)
    overtaken: list[int] = []

    def overtake(command: Command) -> None:
        if migrated(command) and not overtaken:
            overtaken.append(migrated(command)[0])
            storage.log.before = lambda _: None
            victim = next(n for n in storage.model if _segment_of(storage, n) == migrated(command)[0])
            storage.do(SetAttributes(victim, size=0))
            storage.model[victim] = b""

    storage.log.before = overtake
    await storage.healer.heal()
    assert overtaken
    assert storage.migration.status().passed_over == 1
    await storage.garbage.collect()
    await storage.check_intact()


def _segment_of(storage: StorageNode, number: int) -> int:
    return next(extent.segment for _, extent in storage.state.extents(number, 0, 1 << 40))  # type: ignore[arg-type]


async def test_an_ejected_brick_is_emptied_by_copying(tmp_path: Path) -> None:
    """Its shards are intact, so they are copied. Each old file is removed once the record names the new brick."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(8)
    storage.stand(3, BrickAdminState.EJECTED)
    await storage.healer.heal()
    assert not any(3 in segment.bricks for segment in storage.state.segments(b"S"))
    assert not any(number == 3 for number, _, _ in storage.files())
    await storage.check_intact()


async def test_ejecting_more_than_m_bricks_loses_no_data(tmp_path: Path) -> None:
    """With 4+2 and three of nine bricks ejected, intact shards move in steps and never count as lost."""
    storage = StorageNode(tmp_path, bricks=9)
    await storage.fill(8)
    for number in (1, 2, 3):
        storage.stand(number, BrickAdminState.EJECTED)
    for _ in range(3):
        await storage.healer.heal()
    assert not any({1, 2, 3} & set(segment.bricks) for segment in storage.state.segments(b"S"))
    await storage.check_intact()


async def test_fallback_segments_are_upgraded_when_bricks_are_added(tmp_path: Path) -> None:
    """On four bricks 4+2 falls back to 2+2. With six bricks the data is rewritten as 4+2 automatically."""
    storage = StorageNode(tmp_path, bricks=4)
    await storage.fill(3)
    assert {segment.protection for segment in storage.state.segments(b"S")} == {Protection(2, 2)}
    await storage.healer.heal()
    assert storage.healer.status().fallback == 3
    storage.add_brick(5)
    storage.add_brick(6)
    await storage.healer.heal()
    await storage.garbage.collect()
    assert {segment.protection for segment in storage.state.segments(b"S")} == {Protection(4, 2)}
    await storage.check_intact()
    await storage.healer.heal()
    assert storage.healer.status().fallback == 0


async def test_a_fallback_upgrade_that_lost_a_race_is_retried_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not wait ten minutes while advising to add bricks. If bricks really are lacking, it may wait."""
    storage = StorageNode(tmp_path, bricks=4)
    await storage.fill(1)
    await storage.healer.heal()
    assert not storage.healer._tally.is_unfinished
    storage.add_brick(5)
    storage.add_brick(6)

    async def overtaken(_: object) -> int:
        return 0

    monkeypatch.setattr(storage.compactor, "perform", overtaken)
    await storage.healer.heal()
    assert storage.healer._tally.is_unfinished


async def test_losing_another_brick_ends_the_healing_round(tmp_path: Path) -> None:
    """Priorities may have changed, so the next round starts with the segments that are now most at risk."""
    storage = StorageNode(tmp_path, bricks=9)
    await storage.fill(6)
    await storage.destroy(1)
    done: list[int] = []

    def lose(command: Command) -> None:
        if migrated(command):
            done.append(migrated(command)[0])
            if len(done) == 1:
                storage.bricks.detach(BrickId(2))

    storage.log.before = lose
    await storage.healer.heal()
    assert len(done) > 0
    storage.log.before = lambda _: None
    await storage.healer.heal()
    await storage.healer.heal()
    await storage.check_bytes()
    assert not any({1, 2} & set(segment.bricks) for segment in storage.state.segments(b"S"))


async def test_brick_loss_and_read_damage_wake_the_healer(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    storage = StorageNode(tmp_path, bricks=7)
    segments = await storage.fill(4)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.run)
        await trio.sleep(5)
        flip(storage.shard(segments[0], 0))
        await storage.check_bytes()
        await until(lambda: storage.healer.status().repairing.repaired > 0)
        await storage.destroy(2)
        await until(lambda: not any(2 in s.bricks for s in storage.state.segments(b"S")))
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_deadline_sets_the_minimum_healing_rate(tmp_path: Path) -> None:
    """During a round, the minimum rate is the remaining bytes divided by the remaining time."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(4)
    await storage.destroy(1)
    storage.throttle.budget = type(storage.throttle.budget)(deadline_s=10.0)
    rates: list[float] = []
    storage.log.before = lambda _: rates.append(storage.throttle.least_bytes_per_s)
    await storage.healer.heal()
    assert max(rates) > LENGTH / 10
    assert storage.throttle.least_bytes_per_s == 0


def test_the_default_grace_period_is_ten_minutes() -> None:
    """This is the documented value."""
    assert Healer.__init__.__kwdefaults__ == {"grace_s": 600.0}


async def _until(condition: Callable[[], object], seconds: float = HANG_S) -> None:
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - the repairer has no event to wait on
            await trio.sleep(0.01)
