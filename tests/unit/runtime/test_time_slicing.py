import pytest
import trio
from trio.testing import MockClock

from dwd.runtime import time_slicing
from dwd.runtime.time_slicing import SliceSchedule, TimeSlicer

_PIECE_S = 0.004
_TURN_S = 0.00005


def test_pieces_leave_half_of_the_time() -> None:
    """Of three who compute all the time, by the moments at which they may."""
    turns, now, worked = SliceSchedule(), 0.0, 0.01
    begins = [turns.after(now, worked) for _ in range(3)]
    for _ in range(30):
        now = begins.pop(0) + worked
        begins.append(turns.after(now, worked))
    computed = 33 * worked
    assert computed / max(begins) == pytest.approx(0.5, abs=0.05)


async def test_who_answers_is_not_kept_waiting(mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two compute; somebody with short turns has some between all of them. All time is simulated."""
    turns, computed = 0, 0.0
    monkeypatch.setattr(time_slicing, "thread_time", lambda: computed)

    async def compute(pieces: int) -> None:
        nonlocal computed
        slicer = TimeSlicer()
        for _ in range(pieces):
            computed += _PIECE_S
            mock_clock.jump(_PIECE_S)
            await slicer.rest()

    async def answer() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            mock_clock.jump(_TURN_S)
            turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        async with trio.open_nursery() as computing:
            computing.start_soon(compute, 20)
            computing.start_soon(compute, 20)
        nursery.cancel_scope.cancel()
    assert turns > 1000, "checkpoints alone would leave it 40"
