"""Data that garbage collection must keep, on real brick directories.

Snapshots cover only metadata and pin no segment. A region that has not acknowledged a command pins its segment while
there is enough free space.
"""

from functools import partial
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest

from dwd.geo.core.resync_source import laid
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.geo.replication.feed_server import FeedServer
from dwd.model.errors import SegmentLost
from dwd.model.ids import ROOT, BrickId, InodeNumber, SegmentId
from dwd.model.log_history import LogHistory
from dwd.model.topology import BrickAdminState
from dwd.ports import DurableStore
from dwd.statemachine.geo.pinned_segments import PinnedSegments, find_dead
from dwd.statemachine.schema.commands import FileData, ForgetSegments, Reap, Unlink
from dwd.statemachine.schema.region_commands import Acked, AwaitSync, CreateRegionGroup
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.reader import FileReader
from dwd.storage.files.space import AvailableSpace
from dwd.storage.maintenance.brick_checks import drain_cost, loss_cost, with_awaited
from dwd.storage.maintenance.core.conversion_plan import plan_upgrade
from dwd.storage.maintenance.fsck import Findings, Fsck
from dwd.storage.maintenance.loss_impact import BadShards
from dwd.storage.segments.segments import new_buffer
from dwd.wire.region_messages import FetchFiles, FetchSegment
from tests.unit.fixtures.storage_node import LENGTH, NoSpaceKeeper, StorageNode
from tests.unit.geo.groups import TWO, put_region


async def test_an_orphan_that_cannot_be_quarantined_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens on a node with an older release. The shard is not deleted instead, and is retried later."""
    storage = StorageNode(tmp_path)
    unrecorded = await storage.segments.write(storage.metadata.new_segment_id(), new_buffer(LENGTH), LENGTH)
    storage.restart()
    with monkeypatch.context() as patch:
        patch.setattr(BrickDirectory, "quarantine", lambda *_: False)
        await storage.sweeper.sweep(BrickId(1), at_once=True)
    left = list(storage.sweeper.unreferenced.waiting)
    assert ([file.segment for file in left], len(storage.files())) == ([unrecorded.id], 6)
    assert await storage.sweeper.unreferenced.remove_unreferenced(left) == []
    assert len(storage.files()) == 5


async def _compact_and_collect(storage: StorageNode, number: SegmentId) -> None:
    """Move the live data of a segment to a new one, and collect all shards of the old one."""
    segment = storage.state.find_segment(number)
    assert segment is not None
    assert await storage.compactor.perform(plan_upgrade(storage.state, segment))
    await storage.garbage.collect()
    assert number not in {found for _, found, _ in storage.files()}


async def test_fsck_does_not_report_a_segment_collected_after_its_survey(tmp_path: Path) -> None:
    storage = StorageNode(tmp_path)
    surveyed, findings = await storage.fill(2), Findings()
    await _compact_and_collect(storage, surveyed[0])
    log, store = cast("Consensus", storage.log), cast("DurableStore", None)
    fsck = Fsck(log, storage.metadata, storage.segments, storage.garbage, store, Mock(), AsyncMock(), Mock())
    assert await fsck.verify_segments(surveyed, findings, lambda: None, read_bytes=True) == (6, LENGTH)
    assert findings.total == 0


def _node_with_remote_region(directory: Path) -> tuple[StorageNode, FeedServer]:
    storage = StorageNode(directory)
    storage.do(CreateRegionGroup(b"g" * 16, "r1"))
    storage.do(put_region(TWO))
    reader = FileReader(storage.state, storage.segments)
    deferred_acks = DeferredAcks(lambda: True, lambda: None)
    return storage, FeedServer(
        storage.metadata,
        storage.segments,
        reader,
        lambda _: 0,
        lambda: storage.state.index,
        deferred_acks,
        history=LogHistory,
    )


def _remove(storage: StorageNode, name: bytes, number: InodeNumber) -> None:
    storage.do(Unlink(ROOT, name))
    storage.do(Reap((number,)))


async def test_a_region_can_fetch_the_data_of_a_since_removed_file(tmp_path: Path) -> None:
    """The region serves the file until it applies the removal. Data that it has already fetched is not kept."""
    storage, feed_server = _node_with_remote_region(tmp_path)
    old, new = storage.make(b"old"), storage.make(b"new")
    await storage.write(old)
    storage.do(Acked(TWO, storage.state.index))
    unshipped = await storage.write(new)
    request = FetchSegment(storage.state.index)
    _remove(storage, b"old", old)
    _remove(storage, b"new", new)
    assert await storage.garbage.collect() == 1
    assert {segment for _, segment, _ in storage.files()} == {unshipped.id}
    assert (await feed_server.segment(request))[1] == storage.model[new]
    storage.do(Acked(TWO, request.index))
    assert await storage.garbage.collect() == 0
    assert not storage.files()


@pytest.mark.parametrize("is_space_low", [False, True])
async def test_a_full_resync_can_fetch_the_data_of_its_snapshot(tmp_path: Path, *, is_space_low: bool) -> None:
    """The data is kept until the region acknowledges the snapshot. If it was dropped, it is reported as missing."""
    storage, feed_server = _node_with_remote_region(tmp_path)
    before, number = storage.make(b"before"), storage.make(b"file")
    await storage.write(before)
    segment_record = await storage.write(number)
    storage.do(Acked(TWO, storage.state.index))
    _remove(storage, b"before", before)
    storage.do(AwaitSync(TWO))
    request = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=storage.state.index)
    in_snapshot = AsyncMock(return_value=laid(storage.state, request.files))
    _remove(storage, b"file", number)
    assert await storage.garbage.collect() == 1
    assert {segment for _, segment, _ in storage.files()} == {segment_record.id}
    if is_space_low:
        storage.do(ForgetSegments((segment_record.id,)))
        assert (await feed_server.files(request, in_snapshot))[0].lacking == ((0, LENGTH),)
        return
    reply, payload = await feed_server.files(request, in_snapshot)
    assert (reply.lacking, payload) == ((), storage.model[number])
    storage.do(Acked(TWO, request.moment or storage.state.index))
    assert await storage.garbage.collect() == 0
    assert not storage.files()


@pytest.mark.parametrize("is_sync", [False, True])
async def test_a_fetch_fails_while_bricks_are_offline_until_they_are_removed(tmp_path: Path, *, is_sync: bool) -> None:
    """After the removal, the reply reports the ranges as missing."""
    storage, feed_server = _node_with_remote_region(tmp_path)
    number = storage.make(b"file")
    await storage.write(number)
    request = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=storage.state.index)
    fetch_for_resync = partial(feed_server.files, request, AsyncMock(return_value=laid(storage.state, request.files)))
    fetch = fetch_for_resync if is_sync else partial(feed_server.segment, FetchSegment(storage.state.index, exact=True))
    _remove(storage, b"file", number)
    for brick in (1, 2, 3):
        await storage.hide(brick)
    with pytest.raises(SegmentLost):
        await fetch()
    for brick in (1, 2, 3):
        storage.stand(brick, BrickAdminState.REMOVED)
    assert (await fetch())[0].lacking == ((0, LENGTH),)


async def test_drain_and_loss_costs_count_segments_pinned_for_a_region(tmp_path: Path) -> None:
    """The brick holds no live data."""
    storage, _ = _node_with_remote_region(tmp_path)
    number = storage.make(b"file")
    await storage.write(number)
    _remove(storage, b"file", number)
    assert drain_cost(storage.state, BrickId(1), (), {}, lambda _: None).awaited == 1
    assert "shards of 1 segments" in with_awaited(
        "", loss_cost(storage.state, BrickId(1), (), BadShards(), BadShards(), lambda _: None).awaited
    )
    storage.do(Acked(TWO, storage.state.index))
    assert not drain_cost(storage.state, BrickId(1), (), {}, lambda _: None).awaited


async def test_a_segment_written_during_collection_is_pinned(tmp_path: Path) -> None:
    """The collector read the outbox before the segment's command was added."""
    storage, _ = _node_with_remote_region(tmp_path)
    pinned = PinnedSegments(storage.state)
    while pinned.read_next_rows():
        pass
    number = storage.make(b"file")
    segment = await storage.write(number)
    _remove(storage, b"file", number)
    dead = find_dead(storage.state, segment.id)
    assert dead is not None
    assert pinned.is_awaited(dead)


async def test_low_free_space_overrides_retention_for_a_region(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """This is logged. Data that was only compacted can still be fetched, by command or by the ranges of a resync."""
    storage, feed_server = _node_with_remote_region(tmp_path)
    number = storage.make(b"file")
    segment = await storage.write(number)
    by_command = FetchSegment(storage.state.index, exact=True)
    by_ranges = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH, moment=storage.state.index)
    monkeypatch.setattr(NoSpaceKeeper, "space", lambda _: AvailableSpace(LENGTH - 1, 1 << 30))
    await _compact_and_collect(storage, segment.id)
    assert "free space is low: removed 1 segments" in caplog.text
    assert (
        (await feed_server.segment(by_command))[1] == (await feed_server.files(by_ranges))[1] == storage.model[number]
    )
    await storage.write(number)
    assert (
        (await feed_server.segment(by_command))[0].lacking
        == (await feed_server.files(by_ranges))[0].lacking
        == ((0, LENGTH),)
    )


async def test_offline_bricks_do_not_count_as_low_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a daemon started with half its disks unmounted saw no free space and dropped all pinned data."""
    storage, feed_server = _node_with_remote_region(tmp_path)
    number = storage.make(b"file")
    await storage.write(number)
    request = FetchSegment(storage.state.index)
    _remove(storage, b"file", number)
    monkeypatch.setattr(NoSpaceKeeper, "space", lambda _: AvailableSpace(0, 1 << 30))
    for brick in range(1, 4):
        await storage.hide(brick)
    assert await storage.garbage.collect() == 1
    for brick in range(1, 4):
        await storage.bring_back(brick)
    assert (await feed_server.segment(request))[1] == storage.model[number]
