"""The clocks of the current process's host."""

import os
import queue
import threading
import time

from tests.system_simulation.machine import scheduler
from tests.system_simulation.machine.scheduler import EPOCH_NS, SCHEDULER

_READING_S = 1e-7  # so that no two readings of a wall clock are equal
_SPIN_S = 5e-6
_set_times = os.utime


def monotonic() -> float:
    if SCHEDULER.process is None:
        return 0.0
    host = SCHEDULER.process.host
    return host.booted_s + SCHEDULER.now * host.clock_rate


def perf_counter() -> float:
    """The product reads this clock in busy loops, which must come to an end."""
    SCHEDULER.now += _SPIN_S
    return monotonic()


def time_ns() -> int:
    if SCHEDULER.process is None:
        return EPOCH_NS
    SCHEDULER.now += _READING_S
    return EPOCH_NS + int(SCHEDULER.now * 1e9) + SCHEDULER.process.host.wall_offset_ns


def _clock_ns(clock: int) -> int:
    return time_ns() if clock == time.CLOCK_REALTIME else int(monotonic() * 1e9)


def touch(file: object, times: tuple[float, float] | None = None, **options: object) -> None:
    """Like os.utime, but the default is the simulated time."""
    if times is None and "ns" not in options:
        options["ns"] = (time_ns(),) * 2
    _set_times(file, times, **options)


def install() -> None:
    time.monotonic = time.thread_time = time.process_time = monotonic
    time.perf_counter = perf_counter
    threading._time = queue.time = monotonic
    time.monotonic_ns = time.perf_counter_ns = lambda: int(monotonic() * 1e9)
    time.time_ns, time.time = time_ns, lambda: time_ns() / 1e9
    time.clock_gettime_ns = _clock_ns
    time.clock_gettime = lambda clock: time_ns() / 1e9 if clock == time.CLOCK_REALTIME else monotonic()
    time.sleep = lambda seconds: scheduler.sleep(seconds / SCHEDULER.process.host.clock_rate)
    os.utime = touch
