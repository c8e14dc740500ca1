"""Maintenance does work in proportion to the damage, not to the volume."""

import random
import shutil
from collections import Counter
from itertools import chain
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from dwd.codec.stored_names import shard_file_name
from dwd.daemon.recovery.recovered_state import RecoveredState
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.errors import BrickFault
from dwd.model.ids import NO_BRICK, NodeId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState, Level
from dwd.statemachine.cluster.holdings import holdings_of, index_problems, is_indexed
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import MigrateShards, PutBrick, RaiseVersion, RecordScrub, SetAttributes
from dwd.statemachine.schema.repair_commands import IndexSegments, ShardQueue
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.consensus.role import NodeRole
from dwd.storage.maintenance import indexing, presence, sweep
from dwd.storage.maintenance.brick_scrub import BrickScrubs
from dwd.storage.maintenance.loss_impact import (
    BadShards,
    affected_by,
    expose,
    held_on,
    loss_classifier,
    segments_on,
    summarize_loss,
)
from dwd.storage.maintenance.shard_queues import ShardFile, StoredQueue, as_rows
from tests.unit.fixtures.storage_node import FOUR_TWO, StorageNode, TrioClock, flip, migrated, until

MANY = 20_000


def _quiet(_):
    pass


@pytest.fixture(autouse=True)
def every_volume_is_large(monkeypatch):
    monkeypatch.setattr(StorageNode, "version", BRICK_INDEX)
    monkeypatch.setattr(indexing, "SMALL_SEGMENTS", 0)


@pytest.fixture
def work(monkeypatch):
    """Count the segment records that are decoded, and the calls that list and delete shards."""
    counts = Counter()

    def count(owner, name, kind):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: counts.update([kind]) or real(*arguments))

    count(records.SEGMENT, "decode", "records")
    count(BrickDirectory, "list_shards_from", "listings")
    count(BrickDirectory, "remove_shards", "removals")
    return counts


def _add_records(storage, monkeypatch, bricks=range(1, 9)):
    """Add records without shard files. The bricks claim to have every shard."""
    draw = random.Random(1)
    for _ in range(MANY):
        placed = tuple(draw.sample(bricks, 6))
        storage.state.brick_index.is_deferred = True
        storage.state.put_segment(
            Segment(1, storage.metadata.new_segment_id(), FOUR_TWO, 4096, 4096, placed, bytes(32))
        )
    storage.state.brick_index.write(storage.state.index)
    monkeypatch.setattr(BrickDirectory, "verify_shard", lambda *_: None)


async def _heal_completely(storage):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.run)
        await until(lambda: not storage.healer.has_pending_work())
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(3))
async def test_the_index_agrees_with_the_records_while_it_is_built(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(StorageNode, "version", BRICK_INDEX - 1)
    storage, draw = StorageNode(tmp_path, bricks=1), random.Random(seed)
    state = storage.state

    def change_some(count):
        for number in (draw.randrange(1, 6000) for _ in range(count)):
            mode = draw.choice([FOUR_TWO, Protection(1, 2)])
            placed = tuple(draw.sample([NO_BRICK, NO_BRICK, *range(1, 9)], mode.width))
            state.put_segment(
                Segment(1, number, mode, number, draw.randrange(4), placed, bytes(32), draw.choice([None, FOUR_TWO]))
            )

    change_some(6000)
    assert not list(state.store.range(b"8", b":"))
    storage.do(RaiseVersion(BRICK_INDEX))
    steps = 0
    while not is_indexed(state):
        storage.do(IndexSegments())
        change_some(500)
        steps, segments = steps + 1, list(state.segments(b"S"))
        assert list(segments_on(state, {3})) == [segment for segment in segments if 3 in segment.bricks]
        expected = Counter(brick for segment in segments for brick in segment.bricks if brick)
        assert {brick: usage.shards for brick, usage in held_on(state, _quiet).items()} == expected
        assert not list(index_problems(state, _quiet))
    assert steps > 2
    state.store.delete(next(state.store.range(b"S", b"T"))[0])
    assert list(index_problems(state, _quiet))


async def test_the_leader_builds_the_index_of_an_existing_volume(tmp_path, monkeypatch, virtual_clock):
    monkeypatch.setattr(StorageNode, "version", BRICK_INDEX - 1)
    storage = StorageNode(tmp_path, bricks=8)
    _add_records(storage, monkeypatch)
    storage.do(RaiseVersion(BRICK_INDEX))
    await storage.healer.heal()
    assert "is being built" in storage.healer.scan_problem()
    await _heal_completely(storage)
    assert (is_indexed(storage.state), holdings_of(storage.state).total.segments) == (True, MANY)


async def test_a_start_and_a_brief_outage_list_no_brick_and_read_few_records(tmp_path, monkeypatch, work):
    storage = StorageNode(tmp_path, bricks=8)
    _add_records(storage, monkeypatch)
    margins = Counter(2 - len({1, 2} & {*segment.bricks}) for segment in storage.state.segments(b"S"))
    work.clear()
    await storage.healer.heal()
    await storage.rebalancer.rebalance()
    for brick in (1, 2):
        await storage.hide(brick)
    await storage.healer.heal()
    assert storage.healer.status().by_margin == {0: margins[0], 1: margins[1]}
    for brick in (1, 2):
        await storage.bring_back(brick)
    await storage.healer.heal()
    assert (storage.healer.status().state, work["listings"]) == ("whole", 0)
    assert work["records"] < MANY / 10


async def test_reports_read_only_the_affected_segments(tmp_path, monkeypatch, work):
    storage, bad = StorageNode(tmp_path, bricks=9), BadShards()
    await storage.fill(10)
    _add_records(storage, monkeypatch)
    state, judge = storage.state, loss_classifier({9}, bad)
    expected = expose(state, judge, 10, _quiet)
    work.clear()
    held = held_on(state, _quiet)
    (row,) = summarize_loss(state, {1}, bad, bad, _quiet).rows
    assert (row.fate, row.segments, work["records"]) == ("degraded", held[1].shards, 0)
    assert expose(state, judge, 10, _quiet, among=affected_by(state, {9}, bad)) == expected
    assert work["records"] == held[9].shards
    lost = sum({1, 2, 3} <= {*segment.bricks} for segment in state.segments(b"S"))
    assert summarize_loss(state, {1, 2, 3}, bad, bad, _quiet, 1).rows[0].segments == lost


async def test_a_new_leader_checks_the_domains_only_of_changed_segments(tmp_path, monkeypatch, work, virtual_clock):
    storage = StorageNode(tmp_path, bricks=9)
    storage.bricks.spread_over(Level.NODE)
    for record in storage.bricks.records().values():
        storage.do(PutBrick(record.id, record.uuid, 1, 1.0, record.admin_state, f"eu/r/n{record.id % 3}", ""))
        storage.stand(record.id, record.admin_state)
    _add_records(storage, monkeypatch, range(1, 7))
    await _heal_completely(storage)
    storage.state.put_segment(replace(next(storage.state.segments(b"S")), bricks=(1, 4, 7, 2, 3, 5)))
    storage.restart()
    work.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.healer.run)
        await until(lambda: storage.healer.status().concentrated == 1)
        nursery.cancel_scope.cancel()
    assert work["records"] < MANY / 10


@pytest.mark.parametrize("copied_after", [0, 6])
async def test_an_emptied_brick_or_an_older_copy_is_completed(tmp_path, virtual_clock, copied_after):
    storage = StorageNode(tmp_path)
    await storage.fill(copied_after)
    shutil.copytree(storage.path(2), tmp_path / "copy")
    for number in range(6):
        await storage.write(storage.make(b"later %d" % number))
    await storage.hide(2)
    shutil.rmtree(tmp_path / "hidden-2")
    (tmp_path / "copy").rename(tmp_path / "hidden-2")
    await storage.bring_back(2)
    await storage.healer.heal()
    assert "brick 2 may lack shards" in storage.healer.scan_problem()
    storage.restart()
    await _heal_completely(storage)
    await storage.check_intact()
    assert not list(storage.state.store.range(b"9", b":"))


async def test_the_queue_of_missing_shards_survives_a_restart(tmp_path, work, virtual_clock):
    storage = StorageNode(tmp_path)
    await storage.fill(8)
    for path in storage.path(2).rglob("shards/*/*"):
        path.unlink()
    storage.stand(2, BrickAdminState.ACTIVE, weight=0.0)
    with trio.move_on_after(30):
        await storage.healer.run()
    storage.restart()
    storage.stand(2, BrickAdminState.ACTIVE)
    work.clear()
    await storage.healer.heal()
    assert (storage.healer.status().shards_rebuilt, work["listings"]) == (8, 0)


async def test_reported_damage_survives_a_restart(tmp_path, virtual_clock):
    storage = StorageNode(tmp_path)
    (segment,) = await storage.fill(1)
    flip(storage.shard(segment, 5))
    storage.healer.damaged(segment, 5)
    with storage.claims.claim(segment), trio.move_on_after(5):
        await storage.healer.repairer.run()
    storage.restart()
    with trio.move_on_after(5):
        await storage.healer.repairer.run()
    await storage.check_intact()
    assert not list(storage.state.store.range(b"9", b":"))


async def test_a_brick_that_changes_all_the_time_does_not_prevent_repair(tmp_path, monkeypatch, virtual_clock):
    storage = StorageNode(tmp_path, bricks=8)
    await storage.fill(6)
    await storage.destroy(1)
    load = storage.healer._presence.load
    monkeypatch.setattr(storage.healer._presence, "load", lambda: storage.bricks.renew(2) or load())
    with trio.move_on_after(10):
        await storage.healer.run()
    await storage.check_intact()


async def test_repairs_are_committed_in_batches(tmp_path, virtual_clock):
    storage, batches = StorageNode(tmp_path, bricks=8), []
    await storage.fill(60, 1000)
    await storage.destroy(1)
    storage.log.before = lambda command: batches.append(migrated(command))
    await storage.healer.heal()
    assert sum(map(len, batches)) >= 10 * len(batches) > 0
    await storage.check_intact()


async def test_shards_are_deleted_in_batches_and_a_returning_brick_catches_up(tmp_path, work):
    storage = StorageNode(tmp_path)
    await storage.fill(60, 1000)
    await storage.hide(4)
    for number in storage.model:
        storage.do(SetAttributes(number, size=0))
    await storage.garbage.collect()
    storage.restart()
    await storage.bring_back(4)
    await storage.garbage.remove_left()
    assert work["removals"] <= 12
    assert not work["listings"]
    assert (storage.files(), list(storage.state.store.range(b"9", b":"))) == (set(), [])


async def test_a_sweep_is_paced_and_resumes_from_its_saved_position(tmp_path, monkeypatch, virtual_clock):
    for name in ("_FIRST_SHARDS", "_STEP_SHARDS"):
        monkeypatch.setattr(sweep, name, 4)
    monkeypatch.setattr(sweep, "_SHARDS_PER_S", 0.01)
    monkeypatch.setattr("dwd.storage.bricks.inventory._BATCH_SHARDS", 2)
    storage, starts, real = StorageNode(tmp_path, bricks=1, protection=Protection(1, 0)), [], sweep.shards_on
    last = storage.shard((await storage.fill(20, 1000))[-1], 0)
    unreferenced = shutil.copy(last, last.with_suffix(".7"))
    monkeypatch.setattr(sweep, "shards_on", lambda brick, start: starts.append(start) or real(brick, start))
    for seconds in (500, 1000):
        assert unreferenced.exists()
        storage.restart()
        with trio.move_on_after(seconds):
            await storage.sweeper.run()
    assert not unreferenced.exists()
    assert starts[:5] == sorted(set(starts[:5]))


async def test_a_partly_rebuilt_brick_that_is_emptied_again_is_completed(tmp_path, virtual_clock):
    storage = StorageNode(tmp_path)
    numbers = await storage.fill(8)
    for path in storage.path(2).rglob("shards/*/*"):
        path.unlink()
    queued = (ShardFile(2, number, 0) for number in numbers if number not in numbers[3:5])
    await StoredQueue(storage.metadata, ShardQueue.MISSING).add(as_rows(queued))
    await _heal_completely(storage)
    await storage.check_intact()


@pytest.mark.parametrize("segments", [0, 4])
async def test_a_small_group_does_not_list_the_shards_of_large_ones(tmp_path, monkeypatch, virtual_clock, segments):
    monkeypatch.setattr(indexing, "SMALL_SEGMENTS", 8192)
    monkeypatch.setattr(presence, "_FOREIGN_MAX", 100, raising=False)
    storage, listed, real = StorageNode(tmp_path), Counter(), BrickDirectory.list_shards
    own = await storage.fill(segments)

    def list_shards(brick):
        for shard in chain(((number << 40, 0) for number in range(2, 5000)), real(brick)):
            listed[brick.id] += 1
            yield shard

    with monkeypatch.context() as patch:
        patch.setattr(storage.segments, "owns", own.__contains__)
        patch.setattr(BrickDirectory, "list_shards", list_shards)
        for _ in range(3):
            await storage.healer.heal()
            await trio.sleep(600)
        assert max(listed.values(), default=0) < 1000
        for path in storage.path(2).rglob("shards/*/*"):
            path.unlink()
        await _heal_completely(storage)
    await storage.check_intact()


async def test_a_follower_does_not_count_a_shard_that_has_just_moved_as_damaged(tmp_path, monkeypatch, virtual_clock):
    storage = StorageNode(tmp_path, bricks=7)
    (number,) = await storage.fill(1)
    old = storage.state.find_segment(number).bricks
    (spare,) = {*range(1, 8)} - {*old}
    storage.shard(number, 0).rename(storage.shard(number, 0, spare))

    async def catch_up():
        storage.do(MigrateShards(number, old, (spare, *old[1:])))

    monkeypatch.setattr(storage.metadata, "refresh", catch_up)
    follower = storage.custody(NodeRole(NodeId(1), lambda: False, lambda: False))
    scrubs = BrickScrubs(storage.metadata, storage.segments, follower, storage.brick_throttle, TrioClock(), lambda: 1.0)
    monkeypatch.setattr(storage.bricks, "node_of", lambda _: NodeId(1))
    storage.do(RecordScrub(1, 0, 0, 0, 0, 0))
    with trio.move_on_after(10):
        await scrubs.run()
    progress = scrubs.progress(1)[old[0]]
    assert (progress.is_done, progress.damaged) == (True, 0)


async def test_the_healer_learns_of_the_data_that_a_recovery_has_lost(tmp_path, virtual_clock):
    storage = StorageNode(tmp_path)
    numbers = await storage.fill(8)
    for index in range(6):
        storage.shard(numbers[3], index).unlink()
    files = storage.files()
    survey = SimpleNamespace(bricks=range(1, 7), holds=lambda *shard: shard in files)
    RecoveredState(storage.state.store, NodeId(1)).follow_moved_shards(survey)
    with trio.move_on_after(30):
        await storage.healer.run()
    assert storage.healer.status().lost == 1


async def test_an_unreadable_file_without_a_record_does_not_stop_a_long_sweep(tmp_path, monkeypatch, virtual_clock):
    for name in ("_FIRST_SHARDS", "_STEP_SHARDS"):
        monkeypatch.setattr(sweep, name, 4)
    monkeypatch.setattr("dwd.storage.bricks.inventory._BATCH_SHARDS", 2)
    storage, real = StorageNode(tmp_path, bricks=1, protection=Protection(1, 0)), BrickDirectory.verify_shard
    numbers = await storage.fill(20, 1000)
    middle, last, unknown = storage.shard(numbers[12], 0), storage.shard(numbers[-1], 0), numbers[12] + 256
    shutil.copy(middle, middle.with_name(shard_file_name(unknown, 0).rpartition("/")[2]))
    unreferenced = shutil.copy(last, last.with_suffix(".7"))

    def verify(brick, segment, index):
        if segment == unknown:
            raise BrickFault("Input/output error")
        return real(brick, segment, index)

    monkeypatch.setattr(BrickDirectory, "verify_shard", verify)
    with trio.move_on_after(300):
        await storage.sweeper.run()
    assert not unreferenced.exists()
