"""Scrubbing on real brick directories."""

from pathlib import Path

import pytest
import trio

from dwd.codec.budget import Budget
from dwd.model.protection import Protection
from dwd.model.units import DAY_S, NS_PER_S
from dwd.monitoring.status import shown_scrub
from dwd.statemachine.schema.commands import SetProtection
from dwd.storage.maintenance.scrub import Scrubber
from dwd.wire.admin.protocol import Progress
from tests.unit.fixtures.storage_node import LENGTH, StorageNode, flip, without_thread

pytestmark = pytest.mark.usefixtures("both_versions")


async def _run_full_pass(storage: StorageNode) -> list[Progress]:
    """Run a pass like `dwd scrub start --wait`, and return its progress reports."""
    shown: list[Progress] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.run_scrubs)
        storage.scrubber.start()
        await storage.scrubber.wait(shown.append)
        nursery.cancel_scope.cancel()
    return shown


async def test_a_full_pass_reads_every_shard(tmp_path: Path) -> None:
    """Progress covers all segments and bytes, and the scrub record is marked finished."""
    storage = StorageNode(tmp_path)
    segments = await storage.fill(5)
    shown = await _run_full_pass(storage)
    status = storage.scrubber.status()
    assert (status.segments, status.damaged, status.bytes_left, status.running) == (5, 0, 0, False)
    assert status.bytes == sum(path.stat().st_size - 4096 for path in storage.changes())
    assert (shown[-1].done, shown[-1].total) == (status.bytes, status.bytes)
    record = storage.state.scrub()
    assert record is not None
    assert (record.segments, record.cursor, record.finished > 0) == (5, segments[-1], True)


async def test_a_pass_with_offline_bricks_is_not_reported_clean(tmp_path: Path) -> None:
    """Regression: with half the bricks offline, the report said that everything was read and nothing was damaged."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    for number in (1, 2, 3):
        await storage.hide(number)
    await _run_full_pass(storage)
    report = shown_scrub(storage.scrubber.status())
    assert (report.damaged, report.unread, report.bytes_read, report.clean) == (0, 6, 6 * LENGTH // 4, False)


async def test_damaged_and_missing_shards_are_reported_to_the_healer(tmp_path: Path) -> None:
    """Corrupted, truncated, empty and missing shards are found, counted and repaired."""
    storage = StorageNode(tmp_path)
    segments = await storage.fill(4)
    flip(storage.shard(segments[0], 0), 40)
    storage.shard(segments[1], 5).unlink()
    storage.shard(segments[2], 3).write_bytes(b"")
    truncated = storage.shard(segments[3], 4)
    truncated.write_bytes(truncated.read_bytes()[:5000])
    await _run_full_pass(storage)
    assert storage.scrubber.status().damaged == 4
    await storage.healer.repairer.repair_all()
    assert storage.healer.status().repairing.repaired == 4
    await storage.check_intact()
    await _run_full_pass(storage)
    assert storage.scrubber.status().damaged == 0


async def test_a_shard_replaced_by_a_directory_is_repaired(tmp_path: Path) -> None:
    """An operator's mistake must not prevent the repair."""
    storage = StorageNode(tmp_path)
    (segment,) = await storage.fill(1)
    shard = storage.shard(segment, 2)
    shard.unlink()
    shard.mkdir()
    (shard / "something").write_bytes(b"else")
    await _run_full_pass(storage)
    await storage.healer.repairer.repair_all()
    assert shard.is_file()
    await storage.check_intact()


async def test_a_scrub_relocates_data_that_has_the_wrong_protection(tmp_path: Path) -> None:
    """The file was renamed under another policy. Other files stay where they are."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    number = storage.make(b"moved")
    await storage.write(number)
    wanted = Protection(1, 1)
    storage.do(SetProtection(number, wanted))
    await _run_full_pass(storage)
    assert [segment.protection for segment in storage.state.segments(b"S")].count(wanted) == 1
    assert storage.mixed_converter.bytes_moved == storage.state.inode(number).size
    assert await storage.read(number) == storage.model[number]


async def test_shards_on_an_offline_brick_do_not_count_as_damaged(tmp_path: Path) -> None:
    """The healer handles them, because it knows how long the brick has been offline."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.hide(1)
    await _run_full_pass(storage)
    assert storage.scrubber.status().damaged == 0


async def _paced_node(tmp_path, monkeypatch, mock_clock):
    """Return a node with 40 segments and a period of one day, and the times at which each brick is read."""
    storage = StorageNode(tmp_path)
    await storage.fill(40, 1000)
    reads, verify = {brick: [] for brick in storage.bricks.online()}, storage.segments.verify_shard

    async def timed(segment, index):
        reads[segment.bricks[index]].append(trio.current_time())
        return await verify(segment, index)

    monkeypatch.setattr(storage.segments, "verify_shard", timed)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    monkeypatch.setattr(Scrubber, "_period_s", DAY_S)
    mock_clock.autojump_threshold = 0
    return storage, reads


async def test_a_pass_resumes_after_a_restart(tmp_path, monkeypatch, mock_clock):
    storage, reads = await _paced_node(tmp_path, monkeypatch, mock_clock)
    with trio.move_on_after(0.5 * DAY_S):
        await storage.run_scrubs()
    before = storage.scrubber.status()
    storage.restart()
    status = storage.scrubber.status()
    assert (status.started, status.running, status.hurried) == (before.started, True, False)
    assert 20 <= status.segments <= before.segments
    with trio.move_on_after(0.41 * DAY_S):
        await storage.run_scrubs()
    assert all(40 <= len(times) <= 41 for times in reads.values())


async def test_a_pass_is_spread_evenly_over_the_scrub_period(tmp_path, monkeypatch, mock_clock):
    """All bricks advance together without bursts, the pass ends before the deadline, and the next starts on time."""
    storage, reads = await _paced_node(tmp_path, monkeypatch, mock_clock)
    start = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.run_scrubs)
        await trio.sleep(0.5 * DAY_S)
        assert [len(times) for times in reads.values()] == pytest.approx([40 * 0.5 / 0.9] * 6, abs=2)
        status = storage.scrubber.status()
        assert status.margin_s == pytest.approx(0.1 * DAY_S, rel=0.2)
        assert status.deadline == status.started + DAY_S * NS_PER_S
        await trio.sleep(1.35 * DAY_S)
        nursery.cancel_scope.cancel()
    for times in reads.values():
        assert len(times) >= 80
        assert all(second - first <= DAY_S for first, second in zip(times, times[40:], strict=False))
        assert times[0] - start < 0.05 * DAY_S


async def test_a_limit_that_is_too_low_shows_as_a_negative_margin(tmp_path, monkeypatch, mock_clock):
    storage, _ = await _paced_node(tmp_path, monkeypatch, mock_clock)
    storage.throttle.budget = Budget(bytes_per_s=0.2)
    with trio.move_on_after(0.3 * DAY_S):
        await storage.run_scrubs()
    assert storage.scrubber.status().margin_s < 0


async def test_an_empty_volume_is_scrubbed_once_per_period(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """The pass ends at once, and the next one is not due until the period is over."""
    mock_clock.autojump_threshold = 0
    storage = StorageNode(tmp_path, bricks=1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.run_scrubs)
        await trio.sleep(DAY_S)
        assert not storage.scrubber.status().running
        started = storage.scrubber.status().started
        await trio.sleep(12 * DAY_S)
        assert storage.scrubber.status().started > started
        nursery.cancel_scope.cancel()


async def test_the_log_records_of_a_short_pass_do_not_depend_on_its_segments(tmp_path: Path) -> None:
    """There are up to two for its start, one for each brick, and one for its end."""
    storage = StorageNode(tmp_path)
    await storage.fill(12)
    before = storage.log._index
    await _run_full_pass(storage)
    assert storage.log._index <= before + 9
