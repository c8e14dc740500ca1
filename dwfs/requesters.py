"""Whether a process wants to go on waiting: what /proc says of its signals.

The kernel tells a FUSE file system of signals by INTERRUPT, which libfuse takes and pyfuse3 does not pass on; until the
request is answered not even SIGKILL ends its process. So we look at who has waited for long.

Rule: a signal that would end the process, or by which somebody wants it to stop, ends its wait at once. Another that it
catches does so after ROUTINE_S: git tells its progress by SIGALRM and runtimes halt their threads by signals, all with
SA_RESTART, which /proc does not show; what takes a moment only must not fail for that.
"""

import re
from collections.abc import Iterable
from signal import Signals
from typing import Final

from dwfs.procfs import read_process_file

ROUTINE_S: Final = 5.0  # a silence that is longer than most fail-overs ends a wait by any signal that is caught


def _mask(signals: Iterable[Signals]) -> int:
    return sum(1 << (number - 1) for number in signals)


_STOPPING: Final = _mask((Signals.SIGHUP, Signals.SIGINT, Signals.SIGQUIT, Signals.SIGKILL, Signals.SIGTERM))
_NEWS: Final = _mask(
    (Signals.SIGCHLD, Signals.SIGURG, Signals.SIGWINCH, Signals.SIGCONT)
)  # nobody's call fails by them
_HALTING: Final = _mask((Signals.SIGSTOP, Signals.SIGTSTP, Signals.SIGTTIN, Signals.SIGTTOU))  # unless caught
_MASKS: Final = re.compile(r"^(SigPnd|ShdPnd|SigBlk|SigIgn|SigCgt):\s+([0-9a-f]+)$", re.MULTILINE)
_EXITING: Final = 0x4  # PF_EXITING, of the flags in `stat`
_FLAGS_AT: Final = 6  # behind the name in parentheses


def has_signal(status: str, waited_s: float) -> bool:
    """Whether a process has one that ends a wait of so long, by the text of /proc/PID/status."""
    masks = {name: int(digits, 16) for name, digits in _MASKS.findall(status)}
    pending = masks.get("SigPnd", 0) | masks.get("ShdPnd", 0)
    heeded = pending & ~(masks.get("SigBlk", 0) | masks.get("SigIgn", 0) | _NEWS)
    caught = heeded & masks.get("SigCgt", 0)
    deadly = heeded & ~caught & ~_HALTING
    return bool(deadly or caught & _STOPPING or (caught and waited_s >= ROUTINE_S))


def is_exiting(stat: str) -> bool:
    """Whether a process is on its way out, and closes its files, by the text of /proc/PID/stat."""
    fields = stat.rpartition(")")[2].split()
    return len(fields) > _FLAGS_AT and bool(int(fields[_FLAGS_AT]) & _EXITING)


def gives_up(pid: int, waited_s: float) -> bool:
    """Whether a process or thread that has waited so long has a signal to heed or is ending; False: or nobody knows."""
    try:
        return has_signal(read_process_file(pid, "status"), waited_s) or is_exiting(read_process_file(pid, "stat"))
    except OSError:
        return False
