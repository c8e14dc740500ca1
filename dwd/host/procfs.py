"""Process information from /proc.

These files are read as bytes. A process chooses its own name, and the kernel truncates it to 15 bytes, possibly inside
a UTF-8 sequence. The name may also contain a carriage return, which text mode would turn into a line break.
"""

import re
from pathlib import Path
from typing import Final

_GROUPS: Final = re.compile(rb"^Groups:([ \t0-9]*)$", re.MULTILINE)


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
