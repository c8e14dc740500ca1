"""Segment writes that wait for disks or for each other, or that are delayed by a paused process."""

import threading
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dwd.model.ids import NO_BRICK, SegmentId
from dwd.model.limits import SEGMENT_WRITES_MAX
from dwd.storage.segments import writer
from dwd.system.runtime import cores
from tests.harness.time_limits import HANG_S
from tests.unit.storage.segments.stored_segments import BYTES, FOUR_TWO, LENGTH, SEGMENT, filled, make_segments, written


async def test_a_paused_process_does_not_time_out_its_bricks(tmp_path: Path, mock_clock: MockClock) -> None:
    """Regression: when the event loop paused for an hour with one shard stored, the segment was left unprotected."""
    segments, made = await make_segments(tmp_path)
    gate, found = threading.Event(), []
    for number in range(2, 7):
        made[number].write_gate = gate

    async def write() -> None:
        found.append(await written(segments))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        while not made[1].written:
            await wait_all_tasks_blocked(0.05)
        mock_clock.jump(3600)
        await wait_all_tasks_blocked(0.05)
        gate.set()
    assert (found[0].protection, sorted(found[0].bricks)) == (FOUR_TWO, [1, 2, 3, 4, 5, 6])


async def test_segments_are_encoded_while_others_are_being_written(tmp_path: Path) -> None:
    """Otherwise the disks would idle between segments. Padding overwrites the old content of a reused buffer."""
    segments, made = await make_segments(tmp_path)
    gate = threading.Event()
    for brick in made.values():
        brick.write_gate = gate
    buffers = [bytearray(BYTES + b"\xff" * 4096) for _ in range(SEGMENT_WRITES_MAX + 1)]
    async with trio.open_nursery() as nursery:
        for number, buffer in enumerate(buffers):
            nursery.start_soon(segments.write, SegmentId(SEGMENT + number), buffer, LENGTH)
        with trio.fail_after(HANG_S):
            while sum(buffer[LENGTH : LENGTH + 7] == bytes(7) for buffer in buffers) != SEGMENT_WRITES_MAX:
                await wait_all_tasks_blocked(0.05)
        gate.set()


async def test_a_queued_write_avoids_a_brick_that_timed_out_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its placement was chosen before the brick timed out."""
    monkeypatch.setattr(writer, "_STRAGGLER_WAIT_FACTOR", 1)
    segments, made = await make_segments(tmp_path)
    made[5].write_gate, found = threading.Event(), []

    async def write(number: int) -> None:
        found.append(await segments.write(SegmentId(SEGMENT + number), filled(), LENGTH))

    async with trio.open_nursery() as nursery:
        for number in range(SEGMENT_WRITES_MAX):
            nursery.start_soon(write, number)
    made[5].write_gate.set()
    assert sum(NO_BRICK in segment.bricks for segment in found) == SEGMENT_WRITES_MAX // 2


async def test_more_segments_are_written_at_once_with_more_bricks_and_cores(tmp_path: Path, monkeypatch) -> None:
    segments, _ = await make_segments(tmp_path, 12)
    for count, at_once in ((2, 4), (6, 6), (64, 8)):
        monkeypatch.setattr(cores, "usable_cores", lambda count=count: count)
        await segments.write(SegmentId(SEGMENT + count), filled(), LENGTH)
        assert (segments._writer._disk_limiter.total_tokens, segments._writing.total_tokens) == (at_once, 2 * at_once)
