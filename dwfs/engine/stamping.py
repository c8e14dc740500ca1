"""The time that a file is stamped with here: by the kernel's own clock for files (dwd/adapters/wall_clock.py: why)."""

import os
from functools import cache
from time import time_ns


def stamp() -> int:
    """Nanoseconds since 1970, UTC: what a file gets that is touched now, and later than any time shown before."""
    file, before = _file(), time_ns()
    os.utime(file)
    if (given := os.fstat(file).st_mtime_ns) > before:
        return given  # as mostly in a burst: no other file has been given a time since our last
    os.utime(file)  # a time that was looked at is not given again
    return os.fstat(file).st_mtime_ns


@cache
def _file() -> int:
    """One for the process, in memory."""
    return os.memfd_create("dwfs-clock")
