"""Who waits through a descriptor that another process has opened: a program with its output sent to a file, mostly.

The kernel names nobody with such a request. So among the processes that have a signal we look for one whose system
call is about that file: /proc/PID/syscall has its first argument, a descriptor, and fdinfo what that is.

Rules: while the process that opened the file waits for it, the request is its own; while somebody without a signal
waits for it, too, it may be his. Whose system call may not be seen (the mount of a user, where only debuggers may
trace) waits for the bound, and so does who closes a file by ending.
"""

import re
from collections.abc import Collection, Iterable
from itertools import chain, islice
from pathlib import Path
from typing import Final

import attrs

from dwfs.mounts import device_of_mount
from dwfs.procfs import read_process_file
from dwfs.requesters import gives_up

_PROCESSES_MAX: Final = 20_000
_THREADS_MAX: Final = 1_000  # of a process
_FILE: Final = re.compile(r"^mnt_id:\s+(\d+)\nino:\s+(\d+)$", re.MULTILINE)  # `ino`: since Linux 5.14
_DESCRIPTOR: Final = 0xFFFF_FFFF  # of a register
_WORDS: Final = 9  # of `syscall`: its number, six arguments, two pointers; fewer when the thread is in none


@attrs.frozen
class Inherited:
    """A request through a file handle whose opener has no signal."""

    opener: int
    number: int  # of the inode
    silent_s: float  # of the daemon, while it waits


def given_up(requests: Collection[Inherited], mountpoint: Path) -> set[Inherited]:
    """Those for which somebody waits who has a signal. It looks at every process: not in the loop."""
    device = device_of_mount(mountpoint)
    if not device:
        return set()
    sought = {one for one in requests if (device, one.number) not in map(_file_of, _threads_of(one.opener))}
    longest_s = max((one.silent_s for one in sought), default=0.0)
    processes = list(islice(_numbers_in(Path("/proc")), _PROCESSES_MAX)) if sought else []
    found: set[Inherited] = set()
    for thread in chain.from_iterable(_threads_of(pid) for pid in processes if gives_up(pid, longest_s)):
        file = _file_of(thread)
        found |= {one for one in sought if file == (device, one.number) and gives_up(thread, one.silent_s)}
    for thread in chain.from_iterable(map(_threads_of, processes)) if found else ():
        file = _file_of(thread)
        found -= {one for one in found if file == (device, one.number) and not gives_up(thread, one.silent_s)}
    return found


def _threads_of(pid: int) -> Iterable[int]:
    return islice(_numbers_in(Path(f"/proc/{pid}/task")), _THREADS_MAX)


def _numbers_in(folder: Path) -> Iterable[int]:
    try:
        return [int(entry.name) for entry in folder.iterdir() if entry.name.isdigit()]
    except OSError:
        return ()  # it has ended


def _file_of(thread: int) -> tuple[str, int]:
    """The device and inode that its system call is about; nothing: it is in none, or about no file, or not for us."""
    try:
        words = read_process_file(thread, "syscall").split()
        if len(words) < _WORDS:
            return "", 0
        descriptor = int(words[1], 16) & _DESCRIPTOR
        file = _FILE.search(read_process_file(thread, f"fdinfo/{descriptor}"))
        mounts = read_process_file(thread, "mountinfo")
    except OSError:
        return "", 0
    mount = re.search(rf"^{file[1]} \d+ (\d+:\d+) ", mounts, re.MULTILINE) if file else None
    return (mount[1], int(file[2])) if file and mount else ("", 0)
