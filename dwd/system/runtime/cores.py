"""Limits on concurrency that grow with the processor cores that a process may use."""

import functools
import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_BASE_CORES: Final = 4
_FACTOR_MAX: Final = 8


@functools.cache
def usable_cores(root: Path = Path("/")) -> int:
    """Return the cores in the affinity mask, or fewer if a control group (version 2) has a lower quota."""
    cores = len(os.sched_getaffinity(0))
    with suppress(OSError):  # /proc is not mounted
        own = Path(os.fsdecode((root / "proc/self/cgroup").read_bytes()).partition("0::/")[2].strip())
        for group in (own, *own.parents):
            with suppress(OSError, ValueError):  # the group has no quota
                quota, period = map(int, (root / "sys/fs/cgroup" / group / "cpu.max").read_bytes().split())
                cores = min(cores, math.ceil(quota / period))
    return cores


def scaled(limit: int, factor_max: int = _FACTOR_MAX) -> int:
    """Return a limit that suits up to four cores, raised in proportion to the usable ones."""
    return min(max(limit, limit * usable_cores() // _BASE_CORES), limit * factor_max)
