"""Garbage and orphans on real brick folders."""

import gc
import shutil
import threading
from pathlib import Path
from typing import cast

import pytest
import trio

from dwd.bricks.io.directory import BrickDirectory
from dwd.consensus.role import NodeRole
from dwd.files.space import SpaceTracker
from dwd.files.writer import FileWriter
from dwd.maintenance.gc import GarbageCollector, ShardFile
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
from dwd.segments.segments import new_buffer
from dwd.statemachine.schema.commands import FileData, ForgetSegments, OpenEpoch, PutNode, SetAttributes
from dwd.wire.messages import Store
from tests.unit.fixtures.plant import LENGTH, NoSpaceKeeper, Plant, until


def _stray(plant: Plant, segment: SegmentId, brick: int, index: int, source: SegmentId) -> Path:
    """A shard file that nobody named there."""
    path = plant.path(brick) / "shards" / f"{segment % 256:02x}" / f"{segment:016x}.{index}"
    shutil.copy(plant.shard(source, 0), path)
    return path


def _free(plant: Plant, count: int) -> None:
    """Cut the first files to nothing, so that their segments are garbage."""
    for number in list(plant.model)[:count]:
        plant.do(SetAttributes(number, size=0))
        plant.model[number] = b""


async def test_dead_segments_go(tmp_path: Path) -> None:
    """All shards of what nothing points into, and then their records."""
    plant = Plant(tmp_path)
    await plant.fill(3)
    _free(plant, 2)
    await plant.garbage.collect()
    assert plant.garbage.status().segments_removed == 2
    assert list(plant.state.segments(b"G")) == []
    await plant.check_whole()


async def test_a_missing_brick_does_not_stop_it(tmp_path: Path) -> None:
    """The record is forgotten; the shard is an orphan once the brick is back, and goes."""
    plant = Plant(tmp_path)
    await plant.fill(2)
    await plant.hide(4)
    _free(plant, 1)
    await plant.garbage.collect()
    assert list(plant.state.segments(b"G")) == []
    await plant.bring_back(4)
    assert len(plant.files() - plant.named()) == 1
    await plant.garbage.sweep(BrickId(4), at_once=True)
    assert plant.garbage.status().strays_removed == 1
    await plant.check_whole()


async def test_a_failing_brick_does_not_stop_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What a brick would not remove is counted, and left to the sweep."""
    plant = Plant(tmp_path)
    await plant.fill(1)
    _free(plant, 1)

    def fail(*_: object) -> None:
        raise BrickFault("brick 2: EIO")

    with monkeypatch.context() as patch:
        patch.setattr(plant.bricks.find(BrickId(2)), "remove_shard", fail)
        await plant.garbage.collect()
    assert plant.garbage.status().shards_left == 1
    await plant.garbage.sweep(BrickId(2), at_once=True)
    assert plant.files() == set()


async def test_a_claimed_segment_is_left_until_it_is_free(tmp_path: Path) -> None:
    """Whoever moves shards of a segment finishes first; the collector does not spin on it."""
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    _free(plant, 1)
    with plant.claims.claim(segment) as ours:
        assert ours
        await plant.garbage.collect()
        assert [found.id for found in plant.state.segments(b"G")] == [segment]
    await plant.garbage.collect()
    assert plant.files() == set()


async def test_which_shards_are_strays(tmp_path: Path) -> None:
    """No record, another brick on record, or an index beyond the width; not what is in flight, claimed or garbage."""
    plant = Plant(tmp_path, bricks=7)
    segment = (await plant.fill(1))[0]
    record = plant.state.find_segment(segment)
    assert record is not None
    other = next(n for n in range(1, 8) if n not in record.bricks)
    unnamed = segment_id(plant.metadata.epoch, 99)
    strays = [
        _stray(plant, unnamed, 1, 0, segment),
        _stray(plant, segment, other, 2, segment),
        _stray(plant, segment, other, 17, segment),
    ]
    plant.segments.in_flight.add(unnamed)
    for number in range(1, 8):
        await plant.garbage.sweep(BrickId(number), at_once=True)
    assert [path.exists() for path in strays] == [True, False, False]
    plant.segments.in_flight.clear()
    with plant.claims.claim(unnamed):
        await plant.garbage.sweep(BrickId(1), at_once=True)
    assert strays[0].exists()
    _free(plant, 1)
    for number in range(1, 8):
        await plant.garbage.sweep(BrickId(number), at_once=True)
    assert {shard[1] for shard in plant.files()} == {segment}
    assert not strays[0].exists()


async def test_a_later_sweep_looks_twice(tmp_path: Path) -> None:
    """What looked like a stray and was named within the grace stays."""
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    _stray(plant, segment_id(plant.metadata.epoch, 99), 1, 0, segment)
    found = [stray for n in range(1, 7) for stray in await plant.garbage.sweep(BrickId(n), at_once=False)]
    assert [(s.brick, s.segment) for s in found] == [(1, segment_id(plant.metadata.epoch, 99))]
    plant.segments.in_flight.add(found[0].segment)
    await plant.garbage.remove_strays(found)
    assert len(plant.files()) == 7
    plant.segments.in_flight.clear()
    await plant.garbage.remove_strays(found)
    await plant.check_whole()


async def test_a_shard_under_a_name_of_garbage_stays_garbage(tmp_path: Path) -> None:
    """A forgotten segment's shard that a power cut brought back goes with the next sweep."""
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    _free(plant, 1)
    plant.do(ForgetSegments((segment,)))
    for number in range(1, 7):
        await plant.garbage.sweep(BrickId(number), at_once=True)
    assert plant.files() == set()


async def test_it_sweeps_what_comes_by_itself(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """Every brick at the start, and one that returns at once."""
    mock_clock.rate = 20
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    stray = _stray(plant, segment_id(plant.metadata.epoch, 99), 1, 0, segment)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.garbage.run_sweeps)
        await plant.garbage.swept.wait()
        assert not stray.exists()
        await plant.hide(3)
        hidden = plant.folder / "hidden-3" / "shards" / "63" / f"{segment_id(plant.metadata.epoch, 99):016x}.0"
        shutil.copy(plant.shard(segment, next(i for i in range(6) if i not in _indices_on(plant, segment, 3))), hidden)
        await plant.bring_back(3)
        await until(lambda: plant.files() == plant.named())
        nursery.cancel_scope.cancel()


async def test_a_sweep_that_is_cut_off_leaves_nothing_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also between two pieces of a list: whoever collects garbage later would be warned of it."""
    plant = Plant(tmp_path)
    await plant.fill(1)

    async def look_for_ever(*_: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(plant.garbage, "_strays_of", look_for_ever)
    with trio.move_on_after(0.3) as scope:
        await plant.garbage.sweep(BrickId(1), at_once=True)
    assert scope.cancelled_caught
    gc.collect()


def _indices_on(plant: Plant, segment: SegmentId, brick: int) -> list[ShardIndex]:
    record = plant.state.find_segment(segment)
    assert record is not None
    return [ShardIndex(i) for i, number in enumerate(record.bricks) if number == brick]


def _in_a_cluster(plant: Plant, *, leads: bool) -> GarbageCollector:
    """The collector of node 1, which is not alone."""
    space = cast("SpaceTracker", NoSpaceKeeper())
    part = NodeRole(NodeId(1), lambda: leads, lambda: False)
    return GarbageCollector(plant.metadata, plant.segments, space, plant.claims, part)


async def test_a_node_sweeps_what_its_own_epochs_left(tmp_path: Path) -> None:
    """Nobody else knows what is in flight, not even the leader, unless that node has started anew, or was removed."""
    plant = Plant(tmp_path)
    await plant.fill(1)
    (source,) = [segment.id for segment in plant.state.segments(b"S")]
    plant.do(OpenEpoch(NodeId(2)))
    plant.do(OpenEpoch(NodeId(1)))
    theirs, ours = (ShardFile(BrickId(1), segment_id(Epoch(epoch), 99), ShardIndex(0)) for epoch in (2, 3))
    before = ShardFile(BrickId(1), segment_id(Epoch(1), 99), ShardIndex(0))
    _register(plant, NodeAdminState.ACTIVE)
    for leads in (False, True):
        collector = _in_a_cluster(plant, leads=leads)
        assert [collector.is_stray(one) for one in (before, ours, theirs)] == [True, True, False]
    plant.do(OpenEpoch(NodeId(2)))
    assert not _in_a_cluster(plant, leads=False).is_stray(theirs)
    assert _in_a_cluster(plant, leads=True).is_stray(theirs)
    theirs = ShardFile(BrickId(1), segment_id(Epoch(4), 99), ShardIndex(0))
    assert not _in_a_cluster(plant, leads=True).is_stray(theirs)
    _register(plant, NodeAdminState.REMOVED)
    assert not _in_a_cluster(plant, leads=False).is_stray(theirs)
    assert _in_a_cluster(plant, leads=True).is_stray(theirs)
    assert plant.state.find_segment(source) is not None


async def test_shards_of_a_recorded_segment_are_the_leaders(tmp_path: Path) -> None:
    """Only a leader moves shards; what one before it has in hand may still be named, so it looks twice."""
    plant = Plant(tmp_path, bricks=7)
    await plant.fill(1)
    (segment,) = plant.state.segments(b"S")
    other = next(brick for brick in range(1, 8) if brick not in segment.bricks)
    path = _stray(plant, segment.id, other, 0, segment.id)
    stray = ShardFile(BrickId(other), segment.id, ShardIndex(0))
    assert not _in_a_cluster(plant, leads=False).is_stray(stray)
    leader = _in_a_cluster(plant, leads=True)
    assert await leader.sweep(BrickId(other), at_once=True) == [stray]
    assert path.exists()
    await leader.remove_strays([stray])
    assert not path.exists()


async def test_a_new_leader_sweeps_what_the_last_one_left(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """Shards that a record does not name were not its business before; it does not wait for the next hour."""
    mock_clock.rate = 100
    plant = Plant(tmp_path, bricks=7)
    await plant.fill(1)
    (segment,) = plant.state.segments(b"S")
    other = next(brick for brick in range(1, 8) if brick not in segment.bricks)
    path = _stray(plant, segment.id, other, 0, segment.id)
    leads = [False]
    space = cast("SpaceTracker", NoSpaceKeeper())
    part = NodeRole(NodeId(1), lambda: leads[0], lambda: False)
    collector = GarbageCollector(plant.metadata, plant.segments, space, plant.claims, part)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(collector.run_sweeps)
        await collector.swept.wait()
        await trio.sleep(100)
        assert path.exists()
        leads[0] = True
        with trio.fail_after(200):
            await until(lambda: not path.exists())
        nursery.cancel_scope.cancel()
    await plant.check_whole()


async def test_what_a_failed_operation_did_is_looked_for(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """A brick that gave no answer may have written all the same, and need not have been missed by anybody."""
    mock_clock.rate = 100
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.garbage.run_sweeps)
        await plant.garbage.swept.wait()
        stray = _stray(plant, segment_id(plant.metadata.epoch, 99), 1, 0, segment)
        await trio.sleep(200)
        assert stray.exists()
        plant.bricks.report(BrickId(1), None, BrickFault("brick 1: no answer"))
        with trio.fail_after(200):
            await until(lambda: not stray.exists())
        nursery.cancel_scope.cancel()
    await plant.check_whole()


async def test_what_a_brick_keeps_of_an_abandoned_segment_goes_soon(
    tmp_path: Path, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store that was answered twice, or refused, while bricks are slow: the others' shards go at once."""
    mock_clock.rate = 100
    plant = Plant(tmp_path)
    await plant.fill(1)
    real, gate = BrickDirectory.remove_shard, threading.Event()

    def remove(brick: BrickDirectory, segment: SegmentId, index: ShardIndex) -> None:
        if brick.id in {1, 2} and not gate.is_set():
            if brick.id == 1:
                gate.wait(20)  # it hangs, and fails when nobody listens any more
            raise BrickFault(f"brick {brick.id}: no answer")
        real(brick, segment, index)

    monkeypatch.setattr(BrickDirectory, "remove_shard", remove)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.garbage.run_sweeps)
        await plant.garbage.swept.wait()
        segment = await plant.segments.write(plant.metadata.new_segment_id(), new_buffer(LENGTH), LENGTH)
        plant.segments.in_flight.discard(segment.id)
        await plant.segments.abandon((segment,))
        assert {number for number, found, _ in plant.files() if found == segment.id} == {1, 2}
        gate.set()
        with trio.fail_after(300):
            await until(lambda: plant.files() == plant.named())
        nursery.cancel_scope.cancel()


async def test_a_refused_store_of_a_mount_that_has_gone_leaves_nothing_for_long(
    tmp_path: Path, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its shards are written and its command is in the log; nobody waits to remove them when it turns out void."""
    mock_clock.rate = 100
    plant = Plant(tmp_path)
    (kept,) = await plant.fill(1)
    writer, logged = FileWriter(plant.metadata, plant.segments, cast("SpaceTracker", NoSpaceKeeper())), trio.Event()
    ended = SessionId(b"a session that ended")
    request = Store(RequestNumber(1), RequestNumber(0), (FileData(InodeNumber(99), ((0, LENGTH, 0),)),), durable=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.garbage.run_sweeps)
        await plant.garbage.swept.wait()
        with monkeypatch.context() as patch:
            patch.setattr(plant.log, "pump", logged.set)
            async with trio.open_nursery() as mount:
                mount.start_soon(writer.store, ended, request, new_buffer(LENGTH), LENGTH)
                await logged.wait()
                mount.cancel_scope.cancel()
        plant.log.pump()
        assert {segment for _, segment, _ in plant.files()} > {kept}
        with trio.fail_after(300):
            await until(lambda: plant.files() == plant.named())
        nursery.cancel_scope.cancel()


async def test_a_removal_that_fails_is_tried_again(
    tmp_path: Path, mock_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the grace, not with the next hour's sweep: an orphan is found by fsck meanwhile."""
    mock_clock.rate = 100
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    stray = _stray(plant, segment_id(plant.metadata.epoch, 99), 1, 0, segment)
    tries: list[int] = []

    async def fail(*_: object) -> None:
        tries.append(1)
        raise BrickFault("brick 1: no answer")

    async with trio.open_nursery() as nursery:
        with monkeypatch.context() as patch:
            patch.setattr(plant.segments.aside, "put", fail)
            nursery.start_soon(plant.garbage.run_sweeps)
            await plant.garbage.swept.wait()
        assert tries
        assert stray.exists()
        with trio.fail_after(200):
            await until(lambda: not stray.exists())
        nursery.cancel_scope.cancel()
    await plant.check_whole()


async def test_what_is_in_hand_at_the_first_look_is_looked_at_again(
    tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    """A write that was under way then may have failed since, and left its shard."""
    mock_clock.rate = 100
    plant = Plant(tmp_path)
    segment = (await plant.fill(1))[0]
    unnamed = segment_id(plant.metadata.epoch, 99)
    stray = _stray(plant, unnamed, 1, 0, segment)
    plant.segments.in_flight.add(unnamed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.garbage.run_sweeps)
        await plant.garbage.swept.wait()
        await trio.sleep(100)
        assert stray.exists()
        plant.segments.in_flight.clear()
        with trio.fail_after(200):
            await until(lambda: not stray.exists())
        nursery.cancel_scope.cancel()
    await plant.check_whole()


async def test_nobody_to_ask_postpones_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that cannot make sure of its state removes nothing, and forgets nothing."""
    plant = Plant(tmp_path)
    await plant.fill(1)
    (source,) = plant.state.segments(b"S")
    unnamed = segment_id(plant.metadata.epoch, 99)
    path = _stray(plant, unnamed, 1, 0, source.id)
    _register(plant, NodeAdminState.ACTIVE)
    plant.do(OpenEpoch(NodeId(1)))
    collector = _in_a_cluster(plant, leads=True)

    async def nobody() -> None:
        raise Unreachable("nobody leads")

    with monkeypatch.context() as patch:
        patch.setattr(plant.metadata, "refresh", nobody)
        left = await collector.sweep(BrickId(1), at_once=True)
        assert left == [ShardFile(BrickId(1), unnamed, ShardIndex(0))]
        assert await collector.remove_strays(left) == left
    assert path.exists()
    assert await collector.remove_strays(left) == []
    assert not path.exists()


async def test_a_leader_removes_later_what_it_could_not(tmp_path: Path) -> None:
    """Whoever opened the epoch does not: it need not have missed the brick."""
    plant = Plant(tmp_path)
    _register(plant, NodeAdminState.ACTIVE)
    plant.do(OpenEpoch(NodeId(2)))
    plant.metadata.epoch = Epoch(2)
    await plant.fill(1)
    await plant.hide(4)
    _free(plant, 1)
    leader = _in_a_cluster(plant, leads=True)
    await leader.collect()
    assert leader.status().shards_left == 1
    await leader.remove_left()
    await plant.bring_back(4)
    assert len(plant.files()) == 1
    assert await leader.sweep(BrickId(4), at_once=True) == []
    assert len(plant.files()) == 1
    await leader.remove_left()
    assert plant.files() == set()


def _register(plant: Plant, standing: NodeAdminState) -> None:
    place = ("127.0.0.1:1", "default", "default", "default")
    if plant.state.find_node(NodeId(1)) is None:
        plant.do(PutNode(NodeId(1), "one", *place, NodeAdminState.ACTIVE, witness=False))
    plant.do(PutNode(NodeId(2), "two", *place, standing, witness=False))
