"""What the collector leaves alone, on real brick folders; and that no snapshot needs what it takes.

Snapshots are of the metadata, and hold no segment. Another region that lacks a command does, while there is room.
"""

from functools import partial
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock

import pytest

from dwd.bricks.io.directory import BrickDirectory
from dwd.consensus.consensus import Consensus
from dwd.files.reader import FileReader
from dwd.files.space import AvailableSpace
from dwd.geo.core.resync_source import laid
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.geo.replication.feed_server import FeedServer
from dwd.maintenance.brick_checks import drain_cost, loss_cost, with_awaited
from dwd.maintenance.core.conversion_plan import plan_upgrade
from dwd.maintenance.fsck import Findings, Fsck
from dwd.model.errors import SegmentLost
from dwd.model.ids import ROOT, BrickId, InodeNumber, SegmentId
from dwd.model.topology import BrickAdminState
from dwd.ports import DurableStore
from dwd.segments.segments import new_buffer
from dwd.statemachine.geo.pinned_segments import PinnedSegments, find_dead
from dwd.statemachine.schema.commands import FileData, ForgetSegments, Reap, Unlink
from dwd.statemachine.schema.region_commands import Acked, AwaitSync, CreateRegionGroup
from dwd.wire.region_messages import FetchFiles, FetchSegment
from tests.unit.fixtures.plant import LENGTH, NoSpaceKeeper, Plant
from tests.unit.geo.groups import TWO, about


async def test_what_a_brick_cannot_set_aside_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on an older node: it is not deleted instead, and is looked at again."""
    plant = Plant(tmp_path)
    unnamed = await plant.segments.write(plant.metadata.new_segment_id(), new_buffer(LENGTH), LENGTH)
    plant.restart()
    with monkeypatch.context() as patch:
        patch.setattr(BrickDirectory, "set_aside", lambda *_: False)
        left = await plant.garbage.sweep(BrickId(1), at_once=True)
    assert ([one.segment for one in left], len(plant.files())) == ([unnamed.id], 6)
    assert await plant.garbage.remove_strays(left) == []
    assert len(plant.files()) == 5


async def _repack_and_collect(plant: Plant, number: SegmentId) -> None:
    """What lives of a segment moves to another, and no shard of it is left."""
    segment = plant.state.find_segment(number)
    assert segment is not None
    assert await plant.repacker.perform(plan_upgrade(plant.state, segment))
    await plant.garbage.collect()
    assert number not in {found for _, found, _ in plant.files()}


async def test_fsck_misses_nothing_that_its_snapshot_named(tmp_path: Path) -> None:
    """A segment that is collected after the survey is not lost."""
    plant = Plant(tmp_path)
    surveyed, findings = await plant.fill(2), Findings()
    await _repack_and_collect(plant, surveyed[0])
    log, store = cast("Consensus", plant.log), cast("DurableStore", None)
    fsck = Fsck(log, plant.metadata, plant.segments, plant.garbage, store, plant.snapshot, AsyncMock())
    assert await fsck.verify_segments(surveyed, findings, lambda _: None, read_bytes=True) == (6, LENGTH)
    assert findings.total == 0


def _with_a_region(folder: Path) -> tuple[Plant, FeedServer]:
    plant = Plant(folder)
    plant.do(CreateRegionGroup(b"g" * 16, "r1"))
    plant.do(about(TWO))
    reader = FileReader(plant.state, plant.segments)
    words = DeferredAcks(lambda: True, lambda: None)
    return plant, FeedServer(plant.metadata, plant.segments, reader, lambda _: 0, lambda: plant.state.index, words)


def _remove(plant: Plant, name: bytes, number: InodeNumber) -> None:
    plant.do(Unlink(ROOT, name))
    plant.do(Reap((number,)))


async def test_a_region_gets_the_bytes_of_a_file_that_was_removed_since(tmp_path: Path) -> None:
    """It shows that file until it hears of the removal. What it has fetched already is not kept for it."""
    plant, feeding = _with_a_region(tmp_path)
    old, new = plant.make(b"old"), plant.make(b"new")
    await plant.write(old)
    plant.do(Acked(TWO, plant.state.index))
    unshipped = await plant.write(new)
    asked = FetchSegment(plant.state.index)
    _remove(plant, b"old", old)
    _remove(plant, b"new", new)
    assert await plant.garbage.collect() == 1
    assert {segment for _, segment, _ in plant.files()} == {unshipped.id}
    assert (await feeding.segment(asked))[1] == plant.model[new]
    plant.do(Acked(TWO, asked.index))
    assert await plant.garbage.collect() == 0
    assert not plant.files()


@pytest.mark.parametrize("is_room_short", [False, True])
async def test_a_whole_sync_gets_the_bytes_of_its_snapshot(tmp_path: Path, *, is_room_short: bool) -> None:
    """They are kept until its region says that it has that moment. If they had to go, it is told so."""
    plant, feeding = _with_a_region(tmp_path)
    before, number = plant.make(b"before"), plant.make(b"file")
    await plant.write(before)
    named = await plant.write(number)
    plant.do(Acked(TWO, plant.state.index))
    _remove(plant, b"before", before)
    plant.do(AwaitSync(TWO))
    asked = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=plant.state.index)
    in_snapshot = AsyncMock(return_value=laid(plant.state, asked.files))
    _remove(plant, b"file", number)
    assert await plant.garbage.collect() == 1
    assert {segment for _, segment, _ in plant.files()} == {named.id}
    if is_room_short:
        plant.do(ForgetSegments((named.id,)))
        assert (await feeding.files(asked, in_snapshot))[0].lacking == ((0, LENGTH),)
        return
    reply, payload = await feeding.files(asked, in_snapshot)
    assert (reply.lacking, payload) == ((), plant.model[number])
    plant.do(Acked(TWO, asked.moment or plant.state.index))
    assert await plant.garbage.collect() == 0
    assert not plant.files()


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_region_waits_for_bricks_that_are_away_but_not_for_ever(tmp_path: Path, *, is_sync: bool) -> None:
    """Then it is told that they are lacking."""
    plant, feeding = _with_a_region(tmp_path)
    number = plant.make(b"file")
    await plant.write(number)
    asked = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=plant.state.index)
    of_sync = partial(feeding.files, asked, AsyncMock(return_value=laid(plant.state, asked.files)))
    fetch = of_sync if is_sync else partial(feeding.segment, FetchSegment(plant.state.index, exact=True))
    _remove(plant, b"file", number)
    for brick in (1, 2, 3):
        await plant.hide(brick)
    with pytest.raises(SegmentLost):
        await fetch()
    for brick in (1, 2, 3):
        plant.stand(brick, BrickAdminState.REMOVED)
    assert (await fetch())[0].lacking == ((0, LENGTH),)


async def test_a_brick_that_goes_says_what_is_awaited(tmp_path: Path) -> None:
    """It holds nothing that lives."""
    plant, _ = _with_a_region(tmp_path)
    number = plant.make(b"file")
    await plant.write(number)
    _remove(plant, b"file", number)
    assert drain_cost(plant.state, BrickId(1), (), {}, lambda _: None).awaited == 1
    assert "shards of 1 segments" in with_awaited(
        "", loss_cost(plant.state, BrickId(1), (), lambda _: (), lambda _: None).awaited
    )
    plant.do(Acked(TWO, plant.state.index))
    assert not drain_cost(plant.state, BrickId(1), (), {}, lambda _: None).awaited


async def test_what_was_written_while_garbage_is_collected_is_awaited(tmp_path: Path) -> None:
    """The outbox was read before its command."""
    plant, _ = _with_a_region(tmp_path)
    awaited = PinnedSegments(plant.state)
    while awaited.read_on():
        pass
    number = plant.make(b"file")
    segment = await plant.write(number)
    _remove(plant, b"file", number)
    dead = find_dead(plant.state, segment.id)
    assert dead is not None
    assert awaited.is_awaited(dead)


async def test_a_volume_without_room_keeps_nothing_for_a_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It says so. The region gets what was only repacked, by a command as by the ranges of a whole sync."""
    plant, feeding = _with_a_region(tmp_path)
    number = plant.make(b"file")
    segment = await plant.write(number)
    by_command = FetchSegment(plant.state.index, exact=True)
    by_ranges = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=plant.state.index)
    monkeypatch.setattr(NoSpaceKeeper, "room", lambda _: AvailableSpace(LENGTH - 1, 1 << 30))
    await _repack_and_collect(plant, segment.id)
    assert "free space is low: removed 1 segments" in caplog.text
    assert (await feeding.segment(by_command))[1] == (await feeding.files(by_ranges))[1] == plant.model[number]
    await plant.write(number)
    assert (
        (await feeding.segment(by_command))[0].lacking == (await feeding.files(by_ranges))[0].lacking == ((0, LENGTH),)
    )


async def test_bricks_that_are_away_are_no_want_of_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A daemon that is started before half of its disks are mounted has none, and gave up all that it had kept."""
    plant, feeding = _with_a_region(tmp_path)
    number = plant.make(b"file")
    await plant.write(number)
    asked = FetchSegment(plant.state.index)
    _remove(plant, b"file", number)
    monkeypatch.setattr(NoSpaceKeeper, "room", lambda _: AvailableSpace(0, 1 << 30))
    for brick in range(1, 4):
        await plant.hide(brick)
    assert await plant.garbage.collect() == 1
    for brick in range(1, 4):
        await plant.bring_back(brick)
    assert (await feeding.segment(asked))[1] == plant.model[number]
