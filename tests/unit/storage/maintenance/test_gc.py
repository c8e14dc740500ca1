"""Garbage collection and orphan sweeps on real brick directories."""

import gc
import shutil
from pathlib import Path
from typing import cast

import pytest
import trio

from dwd.model.cluster import NodeAdminState
from dwd.model.errors import BrickFault, Unreachable
from dwd.model.ids import (
    BrickId,
    Epoch,
    InodeNumber,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    ShardIndex,
    segment_id,
)
from dwd.model.partition_ids import epoch_of
from dwd.statemachine.schema.commands import FileData, ForgetSegments, OpenEpoch, PutNode, SetAttributes
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.consensus.role import NodeRole
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.writer import FileWriter
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.shard_queues import ShardFile
from dwd.storage.maintenance.unknown_shards import SWEPT_MAX
from dwd.storage.segments.segments import new_buffer
from dwd.wire.messages import Store
from tests.harness.virtual_time import Gate
from tests.unit.fixtures.storage_node import LENGTH, NoSpaceKeeper, StorageNode, until

pytestmark = pytest.mark.usefixtures("both_versions")


def _make_orphan(storage: StorageNode, segment: SegmentId, brick: int, index: int, source: SegmentId) -> Path:
    """Create a shard file that no record references, as a write that this daemon has abandoned does."""
    while epoch_of(segment) == storage.metadata.epoch and storage.metadata.is_unallocated(segment):
        storage.metadata.new_segment_id()
    path = storage.path(brick) / "shards" / f"{segment % 256:02x}" / f"{segment:016x}.{index}"
    shutil.copy(storage.shard(source, 0), path)
    return path


def _free(storage: StorageNode, count: int) -> None:
    """Truncate the first `count` files to zero, so that their segments become garbage."""
    for number in list(storage.model)[:count]:
        storage.do(SetAttributes(number, size=0))
        storage.model[number] = b""


async def test_dead_segments_are_collected(tmp_path: Path) -> None:
    """All their shards are removed first, then their records."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    _free(storage, 2)
    await storage.garbage.collect()
    assert storage.garbage.status().segments_removed == 2
    assert list(storage.state.segments(b"G")) == []
    await storage.check_intact()


async def test_a_missing_brick_does_not_block_collection(tmp_path: Path) -> None:
    """The record is dropped. When the brick returns, its shard is swept as an orphan."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.hide(4)
    _free(storage, 1)
    await storage.garbage.collect()
    assert list(storage.state.segments(b"G")) == []
    await storage.bring_back(4)
    assert len(storage.files() - storage.named()) == 1
    await storage.sweeper.sweep(BrickId(4), at_once=True)
    assert storage.garbage.status().unreferenced_removed == 1
    await storage.check_intact()


async def test_a_failing_brick_does_not_block_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shards that could not be removed are counted and left to the sweep."""
    storage = StorageNode(tmp_path)
    await storage.fill(1)
    _free(storage, 1)

    def fail(*_: object) -> None:
        raise BrickFault("brick 2: EIO")

    with monkeypatch.context() as patch:
        patch.setattr(storage.bricks.find(BrickId(2)), "remove_shard", fail)
        await storage.garbage.collect()
    assert storage.garbage.status().shards_left == 1
    await storage.sweeper.sweep(BrickId(2), at_once=True)
    assert storage.files() == set()


async def test_a_claimed_segment_is_collected_only_after_its_release(tmp_path: Path) -> None:
    """The task that is moving its shards finishes first. The collector does not spin on it."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    _free(storage, 1)
    with storage.claims.claim(segment) as is_claimed:
        assert is_claimed
        await storage.garbage.collect()
        assert [found.id for found in storage.state.segments(b"G")] == [segment]
    await storage.garbage.collect()
    assert storage.files() == set()


async def test_a_sweep_removes_only_unreferenced_shards(tmp_path: Path) -> None:
    """These have no record, are recorded on another brick, or have an index beyond the stripe width.

    Shards of in-flight, claimed and garbage segments are kept.
    """
    storage = StorageNode(tmp_path, bricks=7)
    segment = (await storage.fill(1))[0]
    record = storage.state.find_segment(segment)
    assert record is not None
    other = next(n for n in range(1, 8) if n not in record.bricks)
    unrecorded = segment_id(storage.metadata.epoch, 99)
    orphans = [
        _make_orphan(storage, unrecorded, 1, 0, segment),
        _make_orphan(storage, segment, other, 2, segment),
        _make_orphan(storage, segment, other, 17, segment),
    ]
    storage.segments.in_flight.add(unrecorded)
    for number in range(1, 8):
        await storage.sweeper.sweep(BrickId(number), at_once=True)
    assert [path.exists() for path in orphans] == [True, False, False]
    storage.segments.in_flight.clear()
    with storage.claims.claim(unrecorded):
        await storage.sweeper.sweep(BrickId(1), at_once=True)
    assert orphans[0].exists()
    _free(storage, 1)
    for number in range(1, 8):
        await storage.sweeper.sweep(BrickId(number), at_once=True)
    assert {shard[1] for shard in storage.files()} == {segment}
    assert not orphans[0].exists()


async def test_a_periodic_sweep_rechecks_an_orphan_before_removing_it(tmp_path: Path) -> None:
    """A shard that comes into use during the grace period is kept."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    _make_orphan(storage, segment_id(storage.metadata.epoch, 99), 1, 0, segment)
    for number in range(1, 7):
        await storage.sweeper.sweep(BrickId(number), at_once=False)
    found = list(storage.sweeper.unreferenced.waiting)
    assert [(s.brick, s.segment) for s in found] == [(1, segment_id(storage.metadata.epoch, 99))]
    storage.segments.in_flight.add(found[0].segment)
    await storage.sweeper.unreferenced.remove_unreferenced(found)
    assert len(storage.files()) == 7
    storage.segments.in_flight.clear()
    await storage.sweeper.unreferenced.remove_unreferenced(found)
    await storage.check_intact()


async def test_a_leftover_shard_of_a_forgotten_segment_is_swept(tmp_path: Path) -> None:
    """A power cut can bring back such a shard after its removal."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    _free(storage, 1)
    storage.do(ForgetSegments((segment,)))
    for number in range(1, 7):
        await storage.sweeper.sweep(BrickId(number), at_once=True)
    assert storage.files() == set()


async def test_bricks_are_swept_at_startup_and_when_they_return(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    orphan = _make_orphan(storage, segment_id(storage.metadata.epoch, 99), 1, 0, segment)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweeper.run)
        await storage.sweeper.swept.wait()
        assert not orphan.exists()
        await storage.hide(3)
        hidden = storage.directory / "hidden-3" / "shards" / "63" / f"{segment_id(storage.metadata.epoch, 99):016x}.0"
        shutil.copy(
            storage.shard(segment, next(i for i in range(6) if i not in _indices_on(storage, segment, 3))), hidden
        )
        await storage.bring_back(3)
        await until(lambda: storage.files() == storage.named())
        nursery.cancel_scope.cancel()


async def test_a_cancelled_sweep_leaks_no_open_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """A leak between two pages of the listing would cause a warning in a later Python garbage collection."""
    storage = StorageNode(tmp_path)
    await storage.fill(1)

    async def hang_forever(*_: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(storage.sweeper, "_examine", hang_forever)
    with trio.move_on_after(0.3) as scope:
        await storage.sweeper.sweep(BrickId(1), at_once=True)
    assert scope.cancelled_caught
    gc.collect()


def _indices_on(storage: StorageNode, segment: SegmentId, brick: int) -> list[ShardIndex]:
    record = storage.state.find_segment(segment)
    assert record is not None
    return [ShardIndex(i) for i, number in enumerate(record.bricks) if number == brick]


def _cluster_collector(storage: StorageNode, *, is_leader: bool) -> GarbageCollector:
    """Return the collector of node 1 in a multi-node cluster."""
    role = NodeRole(NodeId(1), lambda: is_leader, lambda: False)
    return storage.collector(role)


async def test_a_node_sweeps_only_orphans_of_its_own_epochs(tmp_path: Path) -> None:
    """Only the writing node knows which writes are in flight.

    The leader may sweep the epoch of another node once that node has restarted or was removed.
    """
    storage = StorageNode(tmp_path)
    await storage.fill(1)
    (source,) = [segment.id for segment in storage.state.segments(b"S")]
    storage.do(OpenEpoch(NodeId(2)))
    storage.do(OpenEpoch(NodeId(1)))
    theirs, ours = (ShardFile(BrickId(1), segment_id(Epoch(epoch), 99), ShardIndex(0)) for epoch in (2, 3))
    before = ShardFile(BrickId(1), segment_id(Epoch(1), 99), ShardIndex(0))
    _register(storage, NodeAdminState.ACTIVE)
    for is_leader in (False, True):
        collector = _cluster_collector(storage, is_leader=is_leader)
        assert [collector.sweeper.unreferenced.is_collectable(file) for file in (before, ours, theirs)] == [
            True,
            True,
            False,
        ]
    storage.do(OpenEpoch(NodeId(2)))
    assert not _cluster_collector(storage, is_leader=False).sweeper.unreferenced.is_collectable(theirs)
    assert _cluster_collector(storage, is_leader=True).sweeper.unreferenced.is_collectable(theirs)
    theirs = ShardFile(BrickId(1), segment_id(Epoch(4), 99), ShardIndex(0))
    assert not _cluster_collector(storage, is_leader=True).sweeper.unreferenced.is_collectable(theirs)
    _register(storage, NodeAdminState.REMOVED)
    assert not _cluster_collector(storage, is_leader=False).sweeper.unreferenced.is_collectable(theirs)
    assert _cluster_collector(storage, is_leader=True).sweeper.unreferenced.is_collectable(theirs)
    assert storage.state.find_segment(source) is not None


async def test_only_the_leader_sweeps_shards_of_a_recorded_segment(tmp_path: Path) -> None:
    """Only a leader moves shards. A move by the previous leader may still commit, so the sweep checks twice."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(1)
    (segment,) = storage.state.segments(b"S")
    other = next(brick for brick in range(1, 8) if brick not in segment.bricks)
    path = _make_orphan(storage, segment.id, other, 0, segment.id)
    orphan = ShardFile(BrickId(other), segment.id, ShardIndex(0))
    assert not _cluster_collector(storage, is_leader=False).sweeper.unreferenced.is_collectable(orphan)
    leader = _cluster_collector(storage, is_leader=True)
    await leader.sweeper.sweep(BrickId(other), at_once=True)
    assert list(leader.sweeper.unreferenced.waiting) == [orphan]
    assert path.exists()
    await leader.sweeper.unreferenced.remove_unreferenced([orphan])
    assert not path.exists()


async def test_a_new_leader_sweeps_the_orphans_of_its_predecessor(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """As a follower it had to skip these shards. It does not wait for the next hourly sweep."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(1)
    (segment,) = storage.state.segments(b"S")
    other = next(brick for brick in range(1, 8) if brick not in segment.bricks)
    path = _make_orphan(storage, segment.id, other, 0, segment.id)
    is_leader = [False]
    role = NodeRole(NodeId(1), lambda: is_leader[0], lambda: False)
    collector = storage.collector(role)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(collector.sweeper.run)
        await collector.sweeper.swept.wait()
        await trio.sleep(100)
        assert path.exists()
        is_leader[0] = True
        with trio.fail_after(200):
            await until(lambda: not path.exists())
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_failed_brick_operation_triggers_a_sweep(tmp_path: Path, virtual_clock: trio.testing.MockClock) -> None:
    """A brick that did not reply may still have written the shard, without ever being marked offline."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweeper.run)
        await storage.sweeper.swept.wait()
        orphan = _make_orphan(storage, segment_id(storage.metadata.epoch, 99), 1, 0, segment)
        await trio.sleep(200)
        assert orphan.exists()
        storage.bricks.report(BrickId(1), None, BrickFault("brick 1: no answer"))
        with trio.fail_after(200):
            await until(lambda: not orphan.exists())
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_leftover_shards_of_an_abandoned_segment_are_swept_soon(
    tmp_path: Path, virtual_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A duplicate or refused store is abandoned while some bricks are slow. The other bricks are cleaned at once."""
    storage = StorageNode(tmp_path)
    await storage.fill(1)
    real, gate = BrickDirectory.remove_shard, Gate()

    def remove(brick: BrickDirectory, segment: SegmentId, index: ShardIndex) -> None:
        if brick.id in {1, 2} and not gate.is_set():
            if brick.id == 1:
                gate.wait(20)  # hang, then fail after the caller has timed out
            raise BrickFault(f"brick {brick.id}: no answer")
        real(brick, segment, index)

    monkeypatch.setattr(BrickDirectory, "remove_shard", remove)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweeper.run)
        await storage.sweeper.swept.wait()
        segment = await storage.segments.write(storage.metadata.new_segment_id(), new_buffer(LENGTH), LENGTH)
        storage.segments.in_flight.discard(segment.id)
        await storage.segments.abandon((segment,))
        assert {number for number, found, _ in storage.files() if found == segment.id} == {1, 2}
        gate.set()
        with trio.fail_after(300):
            await until(lambda: storage.files() == storage.named())
        nursery.cancel_scope.cancel()


async def test_shards_of_a_refused_store_are_swept_after_its_mount_is_gone(
    tmp_path: Path, virtual_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shards are written and the command is logged, but no caller remains to clean up when it is refused."""
    storage = StorageNode(tmp_path)
    (kept,) = await storage.fill(1)
    writer, logged = FileWriter(storage.metadata, storage.segments, cast("SpaceTracker", NoSpaceKeeper())), trio.Event()
    ended = SessionId(b"a session that ended")
    request = Store(RequestNumber(1), RequestNumber(0), (FileData(InodeNumber(99), ((0, LENGTH, 0),)),), durable=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweeper.run)
        await storage.sweeper.swept.wait()
        with monkeypatch.context() as patch:
            patch.setattr(storage.log, "pump", logged.set)
            async with trio.open_nursery() as mount:
                mount.start_soon(writer.store, ended, request, new_buffer(LENGTH), LENGTH)
                await logged.wait()
                mount.cancel_scope.cancel()
        storage.log.pump()
        assert {segment for _, segment, _ in storage.files()} > {kept}
        with trio.fail_after(300):
            await until(lambda: storage.files() == storage.named())
        nursery.cancel_scope.cancel()


async def test_a_failed_orphan_removal_is_retried(
    tmp_path: Path, virtual_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry comes after the grace period. If it waited for the hourly sweep, fsck would report the orphan."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    orphan = _make_orphan(storage, segment_id(storage.metadata.epoch, 99), 1, 0, segment)
    tries: list[int] = []

    async def fail(*_: object) -> None:
        tries.append(1)
        raise BrickFault("brick 1: no answer")

    async with trio.open_nursery() as nursery:
        with monkeypatch.context() as patch:
            patch.setattr(storage.segments.quarantine, "put", fail)
            nursery.start_soon(storage.sweeper.run)
            await storage.sweeper.swept.wait()
        assert tries
        assert orphan.exists()
        with trio.fail_after(200):
            await until(lambda: not orphan.exists())
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_a_shard_in_flight_during_a_sweep_is_checked_again(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """The write may have failed since then and left its shard behind."""
    storage = StorageNode(tmp_path)
    segment = (await storage.fill(1))[0]
    unrecorded = segment_id(storage.metadata.epoch, 99)
    orphan = _make_orphan(storage, unrecorded, 1, 0, segment)
    storage.segments.in_flight.add(unrecorded)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.sweeper.run)
        await storage.sweeper.swept.wait()
        await trio.sleep(100)
        assert orphan.exists()
        storage.segments.in_flight.clear()
        with trio.fail_after(200):
            await until(lambda: not orphan.exists())
        nursery.cancel_scope.cancel()
    await storage.check_intact()


async def test_orphan_removal_is_postponed_without_a_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that cannot confirm that its state is current removes nothing and keeps its list of candidates."""
    storage = StorageNode(tmp_path)
    await storage.fill(1)
    (source,) = storage.state.segments(b"S")
    unrecorded = segment_id(storage.metadata.epoch, 99)
    path = _make_orphan(storage, unrecorded, 1, 0, source.id)
    _register(storage, NodeAdminState.ACTIVE)
    storage.do(OpenEpoch(NodeId(1)))
    collector = _cluster_collector(storage, is_leader=True)

    async def fail_without_leader() -> None:
        raise Unreachable("nobody leads")

    with monkeypatch.context() as patch:
        patch.setattr(storage.metadata, "refresh", fail_without_leader)
        await collector.sweeper.sweep(BrickId(1), at_once=True)
        left = list(collector.sweeper.unreferenced.waiting)
        assert left == [ShardFile(BrickId(1), unrecorded, ShardIndex(0))]
        assert await collector.sweeper.unreferenced.remove_unreferenced(left) == left
    assert path.exists()
    assert await collector.sweeper.unreferenced.remove_unreferenced(left) == []
    assert not path.exists()


async def test_the_leader_retries_shards_that_it_could_not_remove(tmp_path: Path) -> None:
    """The owner of the epoch will not remove them, because it may never have seen the brick go offline."""
    storage = StorageNode(tmp_path)
    _register(storage, NodeAdminState.ACTIVE)
    storage.do(OpenEpoch(NodeId(2)))
    storage.metadata.epoch = Epoch(2)
    await storage.fill(1)
    await storage.hide(4)
    _free(storage, 1)
    leader = _cluster_collector(storage, is_leader=True)
    await leader.collect()
    assert leader.status().shards_left == 1
    await leader.remove_left()
    await storage.bring_back(4)
    assert len(storage.files()) == 1
    await leader.sweeper.sweep(BrickId(4), at_once=True)
    assert list(leader.sweeper.unreferenced.waiting) == []
    assert len(storage.files()) == 1
    await leader.remove_left()
    assert storage.files() == set()


def _register(storage: StorageNode, admin_state: NodeAdminState) -> None:
    location = ("127.0.0.1:1", "default", "default", "default")
    if storage.state.find_node(NodeId(1)) is None:
        storage.do(PutNode(NodeId(1), "one", *location, NodeAdminState.ACTIVE, witness=False))
    storage.do(PutNode(NodeId(2), "two", *location, admin_state, witness=False))


@pytest.mark.parametrize("count", [SWEPT_MAX, SWEPT_MAX + 1])
async def test_numerous_unknown_shards_stay_until_they_are_purged(tmp_path: Path, count: int) -> None:
    storage, brick = StorageNode(tmp_path), BrickId(1)
    await storage.fill(1)
    source = next(iter(storage.state.segments(b"S"))).id
    paths = [_make_orphan(storage, storage.metadata.new_segment_id(), brick, 0, source) for _ in range(count)]
    await storage.metadata.renew_epoch()
    await storage.sweeper.sweep(brick, at_once=True)
    kept = count if count > SWEPT_MAX else 0
    assert sum(map(Path.exists, paths)) == sum(storage.sweeper.kept_unknown().values()) == kept
    storage.sweeper.purge_unknown()
    await storage.sweeper.round()
    assert (any(map(Path.exists, paths)), storage.sweeper.kept_unknown()) == (False, {})
