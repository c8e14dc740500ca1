"""Aligned ticks for periodic tasks, so that an idle process wakes once for all of them.

Each wakeup costs about 0.1 ms, regardless of the work done.
"""

import trio

from dwd.system.runtime.delays import DELAYS

_SHORTEST_S = trio.lowlevel.RunVar("shortest tick", 0.0)


def lengthen_ticks(shortest_s: float) -> None:
    """Raise every shorter period to `shortest_s`, from each task's next wait on. 0 restores the periods."""
    _SHORTEST_S.set(shortest_s)


def next_tick_at(period_s: float) -> float:
    """Return the time of the next tick."""
    return tick_after(trio.current_time(), max(period_s, _SHORTEST_S.get()))


def tick_after(now: float, period_s: float) -> float:
    """Return the first multiple of `period_s` that is strictly after `now`."""
    return (now // period_s + 1) * period_s


async def next_tick(period_s: float) -> None:
    """Sleep until the next multiple of `period_s`."""
    due = next_tick_at(period_s)
    await trio.sleep_until(due)
    DELAYS.note("loop", trio.current_time() - due)  # any lateness also delayed requests


def until_next_tick(period_s: float) -> trio.CancelScope:
    """Return a cancel scope that expires at the next multiple of `period_s`."""
    return trio.move_on_at(next_tick_at(period_s))
