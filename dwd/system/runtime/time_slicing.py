"""Time slicing for long computations in the event loop. Together they use at most half of its time.

A checkpoint alone is not enough, because another task's operation takes several turns and waits for one slice at each.
Without pauses, a leader planning over 100,000 segments on a busy machine can respond too slowly to keep its leadership.
"""

from time import thread_time
from typing import Final

import trio

_SLICE_S: Final = 0.005  # CPU time after which a pause is worth its wakeup
_STEPS_MAX: Final = 64
_PAUSE_S_MAX: Final = 0.05  # cap, because a task that awaits I/O between slices is charged for other tasks' CPU time


class SliceSchedule:
    """The schedule of computation slices in one event loop."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def after(self, now: float, worked: float) -> float:
        """Return when the next slice may start, assuming that it takes `worked` seconds like the last one."""
        begin = max(now, self._free_at) + worked
        self._free_at = begin + worked
        return begin


_SCHEDULE: Final = trio.lowlevel.RunVar[SliceSchedule]("turns")


class TimeSlicer:
    """One time-sliced computation. Its first slice starts on construction."""

    def __init__(self) -> None:
        try:
            self._schedule = _SCHEDULE.get()
        except LookupError:
            self._schedule = SliceSchedule()
            _SCHEDULE.set(self._schedule)
        self._worked = 0.0
        self._steps = 0
        self._since = thread_time()  # CPU time: wall time would inflate pauses on a busy machine

    async def pause_if_due(self) -> None:
        """Like pause(), for steps that take less time than a turn of the event loop."""
        self._steps += 1
        if not self._steps % _STEPS_MAX or thread_time() - self._since >= _SLICE_S:
            await self.pause()

    async def pause(self) -> None:
        """End a slice and let other tasks run."""
        self._worked += thread_time() - self._since
        if self._worked < _SLICE_S:
            await trio.lowlevel.checkpoint()
        else:
            worked, self._worked = min(self._worked, _PAUSE_S_MAX), 0.0
            await trio.sleep_until(self._schedule.after(trio.current_time(), worked))
        self._since = thread_time()
