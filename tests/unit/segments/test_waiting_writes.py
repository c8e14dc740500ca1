"""Segments that wait: for the disks, for each other, or because the process stood still."""

import threading
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dwd.model.ids import NO_BRICK, SegmentId
from dwd.model.limits import FLIGHTS_MAX
from dwd.segments import writer
from tests.unit.segments.test_segments import BYTES, FOUR_TWO, LENGTH, SEGMENT, filled, set_of, written


async def test_a_process_that_stood_still_blames_no_brick(tmp_path: Path, mock_clock: MockClock) -> None:
    """An hour passes between two turns of the loop, with one shard stored: the segment used to be left unprotected."""
    segments, made = await set_of(tmp_path)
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


async def test_segments_are_encoded_while_others_are_at_the_disks(tmp_path: Path) -> None:
    """Or the disks would rest when those end; padding hides what lent memory held before."""
    segments, made = await set_of(tmp_path)
    gate = threading.Event()
    for brick in made.values():
        brick.write_gate = gate
    buffers = [bytearray(BYTES + b"\xff" * 4096) for _ in range(FLIGHTS_MAX + 1)]
    async with trio.open_nursery() as nursery:
        for number, buffer in enumerate(buffers):
            nursery.start_soon(segments.write, SegmentId(SEGMENT + number), buffer, LENGTH)
        with trio.fail_after(10):
            while sum(buffer[LENGTH : LENGTH + 7] == bytes(7) for buffer in buffers) != FLIGHTS_MAX:
                await wait_all_tasks_blocked(0.05)
        gate.set()


async def test_who_waited_avoids_a_brick_that_was_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It had been placed before that."""
    monkeypatch.setattr(writer, "_PATIENCE", 1)
    segments, made = await set_of(tmp_path)
    made[5].write_gate, found = threading.Event(), []

    async def write(number: int) -> None:
        found.append(await segments.write(SegmentId(SEGMENT + number), filled(), LENGTH))

    async with trio.open_nursery() as nursery:
        for number in range(FLIGHTS_MAX):
            nursery.start_soon(write, number)
    made[5].write_gate.set()
    assert sum(NO_BRICK in segment.bricks for segment in found) == FLIGHTS_MAX // 2
