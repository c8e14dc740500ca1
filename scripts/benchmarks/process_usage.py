"""The processor time and memory of the file system that a benchmark runs in its private network namespace."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

PROCESSES: Final = ":processes_cpu_us"  # the suffixes of a job's rows; times are for each unit of work
LOOPS: Final = ":loops_cpu_us"
BUSIEST_LOOP: Final = ":busiest_loop_cpu_us"
PEAK_MEMORY: Final = ":peak_mib"
_DAEMON: Final = re.compile(rb"(^|[/\0])dwd\0serve\0")


class Usage(NamedTuple):
    """What a process has used since it started."""

    cpu_s: float
    loop_s: float | None  # of the main thread, if the process is a dwfs daemon
    peak_mib: float


def _cpu_s(task: Path) -> float:
    user, system = (task / "stat").read_bytes().rpartition(b")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _usage(process: Path) -> Usage:
    peak = re.search(rb"VmHWM:\s*(\d+)", (process / "status").read_bytes())  # absent while a process exits
    is_daemon = _DAEMON.search((process / "cmdline").read_bytes())
    loop_s = _cpu_s(process / "task" / process.name) if is_daemon else None
    return Usage(_cpu_s(process), loop_s, int(peak[1]) / 1024 if peak else 0)


def sample() -> dict[int, Usage]:
    """Return the usage of each process in this network namespace, except the calling step and the benchmark."""
    namespace, usages = Path("/proc/self/ns/net").readlink(), {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is another user's
            if int(process.name) not in {os.getpid(), os.getppid()} and (process / "ns/net").readlink() == namespace:
                usages[int(process.name)] = _usage(process)
    return usages


def metrics(before: Mapping[int, Usage], after: Mapping[int, Usage], units: float) -> dict[str, float]:
    """Return the metrics of a job, by suffix. A process that ended during the job is not counted."""
    pairs = [(before.get(pid, Usage(0, 0, 0)), usage) for pid, usage in after.items()]
    found = {
        PROCESSES: 1e6 * sum(new.cpu_s - old.cpu_s for old, new in pairs) / units,
        PEAK_MEMORY: max((usage.peak_mib for usage in after.values()), default=0),
    }
    if loops := [1e6 * (new.loop_s - (old.loop_s or 0)) / units for old, new in pairs if new.loop_s is not None]:
        found |= {LOOPS: sum(loops), BUSIEST_LOOP: max(loops)}
    return found
