import time

import pytest
import trio

from dwd.runtime.time_slicing import SliceSchedule, TimeSlicer

_PIECE_S = 0.004


def test_pieces_leave_half_of_the_time() -> None:
    """Of three who compute all the time, by the moments at which they may."""
    turns, now, worked = SliceSchedule(), 0.0, 0.01
    begins = [turns.after(now, worked) for _ in range(3)]
    for _ in range(30):
        now = begins.pop(0) + worked
        begins.append(turns.after(now, worked))
    computed = 33 * worked
    assert computed / max(begins) == pytest.approx(0.5, abs=0.05)


async def _compute(pieces: int) -> None:
    leisure = TimeSlicer()
    for _ in range(pieces):
        ends = time.monotonic() + _PIECE_S
        while time.monotonic() < ends:
            pass
        await leisure.rest()


async def test_who_answers_is_not_kept_waiting() -> None:
    """Two compute; somebody with short turns has some between all of them."""
    turns = 0
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as computing:
            computing.start_soon(_compute, 20)
            computing.start_soon(_compute, 20)

            async def answer() -> None:
                nonlocal turns
                while True:
                    await trio.lowlevel.checkpoint()
                    turns += 1

            nursery.start_soon(answer)
        nursery.cancel_scope.cancel()
    assert turns > 1000, "checkpoints alone would leave it 40"
