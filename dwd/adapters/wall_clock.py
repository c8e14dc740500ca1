"""Clocks, behind their ports: the time of day, the kernel's for files, and one that never jumps."""

import os
import time
from functools import cache


class SystemClock:
    """The clock of this machine (ports.WallClock)."""

    def now_ns(self) -> int:
        """Nanoseconds since 1970, UTC."""
        return time.time_ns()


class FileClock:
    """The clock by which this machine's kernel stamps files (ports.WallClock).

    What utimensat and its kin mean by "now" is the kernel's to say, and pyfuse3 hands it on. It ticks, some
    milliseconds wide, but never falls behind a time that was shown of any file (multigrain timestamps, Linux 6.13;
    before, all of them tick). By another clock a file that was touched would be older than one that was written before
    it, or what was written next older than it, and make would build too much, or too little.

    What was changed after somebody had looked must be seen to have changed, and here two processes stamp one file, the
    mount and the daemon. So each time is later than all that were shown: the kernel gives a finer one to a file whose
    time was looked at in this tick, but the one of another file again.
    """

    def now_ns(self) -> int:
        """Nanoseconds since 1970, UTC: what a file gets that is touched now. Takes some microseconds."""
        file, before = _file(), time.clock_gettime_ns(time.CLOCK_REALTIME)
        os.utime(file)
        if (given := os.fstat(file).st_mtime_ns) > before:
            return given  # no file can have had this one
        os.utime(file)
        return os.fstat(file).st_mtime_ns


@cache
def _file() -> int:
    """One for the process, in memory."""
    return os.memfd_create("dwd-clock")


class BootClock:
    """The time since this machine started (ports.SteadyClock); it goes on while the machine sleeps."""

    def now_ns(self) -> int:
        """Nanoseconds."""
        return time.clock_gettime_ns(time.CLOCK_BOOTTIME)
