"""Detection of signalled processes blocked on an inherited descriptor, such as redirected output.

The kernel does not identify the caller of such a request. This module searches the processes with a pending signal for
one whose current system call refers to the file: /proc/PID/syscall gives the first argument, a descriptor, and fdinfo
resolves it.

A request is not interrupted while the process that opened the file, or any process without a signal, is also blocked on
the file, because the request may be theirs. A process waits for the full timeout if its system call is not visible (a
user mount where ptrace is restricted to debuggers).
"""

import re
from collections.abc import Collection, Iterable
from itertools import chain, islice
from pathlib import Path
from typing import Final

import attrs

from dwd.system.host.mountinfo import list_mounts
from dwd.system.host.procfs import read_process_file
from dwfs.fuse.pending_signals import gives_up
from dwfs.mounts import device_of_mount

_PROCESSES_MAX: Final = 20_000
_THREADS_MAX: Final = 1_000  # per process
_FILE: Final = re.compile(r"^mnt_id:\s+(\d+)\nino:\s+(\d+)$", re.MULTILINE)  # `ino`: since Linux 5.14
_DESCRIPTOR: Final = 0xFFFF_FFFF  # mask that extracts a descriptor from a register
_SYSCALL_FIELDS: Final = 9  # fields of `syscall`: number, six arguments, two pointers; fewer outside a system call


@attrs.frozen
class InheritedFdRequest:
    """A request on a file handle whose opener has no pending signal."""

    opener: int
    number: int  # inode number


def signalled_requests(requests: Collection[InheritedFdRequest], mountpoint: Path) -> set[InheritedFdRequest]:
    """Return the requests whose caller has a pending signal. Scans all processes: keep it off the event loop."""
    device = device_of_mount(mountpoint)
    if not device:
        return set()
    candidates = {
        request for request in requests if (device, request.number) not in map(_file_of, _threads_of(request.opener))
    }
    processes = list(islice(_numbers_in(Path("/proc")), _PROCESSES_MAX)) if candidates else []
    found: set[InheritedFdRequest] = set()
    for thread in chain.from_iterable(_threads_of(pid) for pid in processes if gives_up(pid)):
        file = _file_of(thread)
        found |= {request for request in candidates if file == (device, request.number) and gives_up(thread)}
    for thread in chain.from_iterable(map(_threads_of, processes)) if found else ():
        file = _file_of(thread)
        found -= {request for request in found if file == (device, request.number) and not gives_up(thread)}
    return found


def _threads_of(pid: int) -> Iterable[int]:
    return islice(_numbers_in(Path(f"/proc/{pid}/task")), _THREADS_MAX)


def _numbers_in(directory: Path) -> Iterable[int]:
    try:
        return [int(entry.name) for entry in directory.iterdir() if entry.name.isdigit()]
    except OSError:
        return ()  # the process has exited


def _file_of(thread: int) -> tuple[str, int]:
    """Return the device and inode that a thread's system call refers to, or ("", 0) if none or unknown."""
    try:
        fields = read_process_file(thread, "syscall").split()
        if len(fields) < _SYSCALL_FIELDS:
            return "", 0
        descriptor = int(fields[1], 16) & _DESCRIPTOR
        file = _FILE.search(read_process_file(thread, f"fdinfo/{descriptor}"))
        mounts = list_mounts(Path(f"/proc/{thread}/mountinfo"))
    except OSError:
        return "", 0
    devices = {mount.id: mount.device for mount in mounts}
    device = devices.get(int(file[1])) if file else None
    return (device, int(file[2])) if file and device else ("", 0)
