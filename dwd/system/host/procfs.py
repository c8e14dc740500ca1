"""Process information from /proc.

These files are read as bytes. A process chooses its own name, and the kernel truncates it to 15 bytes, possibly inside
a UTF-8 sequence. The name may also contain a carriage return, which text mode would turn into a line break.
"""

import re
from pathlib import Path
from typing import Final

_GROUPS: Final = re.compile(rb"^Groups:([ \t0-9]*)$", re.MULTILINE)
_ANCESTORS_MAX: Final = 64
_CAP_DAC_OVERRIDE: Final = 1 << 1
_CAP_DAC_READ_SEARCH: Final = 1 << 2


def read_process_file(pid: int | str, name: str) -> str:
    """Return the content of /proc/PID/NAME, with undecodable bytes escaped and line ends unchanged.

    Raises:
        OSError: the process has exited or is not visible to the caller.
    """
    return Path(f"/proc/{pid}/{name}").read_bytes().decode("utf-8", "backslashreplace")


def supplementary_groups(pid: int) -> frozenset[int]:
    """Return the supplementary groups of a process; none if it has exited or is in another PID namespace."""
    try:
        found = _GROUPS.search(Path(f"/proc/{pid}/status").read_bytes())
    except OSError:
        return frozenset()
    return frozenset(map(int, found[1].split())) if found else frozenset()


def lineage(thread: int) -> list[int]:
    """Return a thread's process followed by its ancestors, as far as they are visible."""
    processes: list[int] = []
    while thread and len(processes) < _ANCESTORS_MAX:
        process, thread = _status_numbers(thread, b"Tgid", b"PPid")
        if process:
            processes.append(process)
    return processes


def _status_numbers(pid: int, *names: bytes, base: int = 10) -> list[int]:
    """Return numeric fields of /proc/PID/status; zeros if the process has exited or is not visible."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        status = b""
    found = (re.search(rb"^%s:\s+([0-9a-f]+)$" % name, status, re.MULTILINE) for name in names)
    return [int(match[1], base) if match else 0 for match in found]


def overrides_permissions(thread: int, *, only_reads: bool = False) -> bool:
    """Return whether a thread is visible and has a capability for that in the caller's user namespace."""
    sufficient = _CAP_DAC_OVERRIDE | (_CAP_DAC_READ_SEARCH if only_reads else 0)
    try:
        is_peer = Path(f"/proc/{thread}/ns/user").readlink() == Path("/proc/self/ns/user").readlink()
    except OSError:
        return False
    return is_peer and bool(_status_numbers(thread, b"CapEff", base=16)[0] & sufficient)


def system_call_argument(thread: int, position: int) -> int | None:
    """Return an argument, counted from 1, of the system call in which a thread is blocked; None if unknown."""
    try:
        return int(read_process_file(thread, "syscall").split()[position], 16)
    except (OSError, IndexError, ValueError):
        return None
