"""Moments that looks of an idle process have in common."""

import pytest
import trio
from trio.testing import MockClock

from dwd.runtime.aligned_ticks import beat_after, next_beat, until_next_beat


@pytest.mark.parametrize(
    ("now", "period", "beat"), [(0.0, 1.0, 1.0), (7.25, 1.0, 8.0), (8.0, 1.0, 9.0), (7.9, 2.0, 8.0), (8.3, 0.25, 8.5)]
)
def test_beat_lies_behind_now_and_not_further_than_a_period(now: float, period: float, beat: float) -> None:
    """Also when now is one."""
    assert beat_after(now, period) == beat


async def test_all_who_wait_wake_at_one_moment(autojump_clock: MockClock) -> None:
    """Whenever they began, and also those whose period is a multiple."""
    woken: list[float] = []

    async def wait(begin: float, period: float) -> None:
        await trio.sleep_until(begin)
        await next_beat(period)
        woken.append(trio.current_time())

    start = beat_after(trio.current_time(), 2.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait, start + 0.1, 2.0)
        nursery.start_soon(wait, start + 1.3, 1.0)
        nursery.start_soon(wait, start + 1.8, 0.5)
    assert woken == [start + 2.0] * 3


async def test_what_lasts_longer_is_given_up_at_the_beat(autojump_clock: MockClock) -> None:
    """And nothing sooner."""
    due = beat_after(trio.current_time(), 1.0)
    with until_next_beat(1.0) as scope:
        await trio.sleep_forever()
    assert scope.cancelled_caught
    assert trio.current_time() == due
