"""Detection, through /proc, of pending signals that should interrupt a waiting process.

The kernel reports signals to a FUSE file system with INTERRUPT, which libfuse consumes and pyfuse3 does not pass on.
Until the request is answered, not even SIGKILL ends the process. The mount therefore polls the callers of long-running
requests.

Only a fatal signal interrupts the wait. The request may still take effect, so a process that survived EINTR would
either repeat it, as Python does with an append, or crash, as PostgreSQL does.
"""

import os
import re
from collections.abc import Iterable
from signal import Signals
from typing import Final

from dwd.system.host.procfs import read_process_file


def _mask(signals: Iterable[Signals]) -> int:
    return sum(1 << (number - 1) for number in signals)


_INFORMATIONAL: Final = _mask(
    (Signals.SIGCHLD, Signals.SIGURG, Signals.SIGWINCH, Signals.SIGCONT)
)  # never interrupt a call
_HALTING: Final = _mask((Signals.SIGSTOP, Signals.SIGTSTP, Signals.SIGTTIN, Signals.SIGTTOU))
_MASKS: Final = re.compile(r"^(SigPnd|ShdPnd|SigBlk|SigIgn|SigCgt):\s+([0-9a-f]+)$", re.MULTILINE)
_ENDED: Final = re.compile(r"^State:\s+Z.*^Threads:\s+1$", re.MULTILINE | re.DOTALL)  # any caller is another process
_EXITING: Final = 0x4  # PF_EXITING, of the flags in `stat`
_FLAGS_AT: Final = 6  # index after the parenthesized name
_EXIT_STATUS_AT: Final = 49  # likewise


def has_signal(status: str) -> bool:
    """Return whether /proc/PID/status text shows a signal that interrupts a wait."""
    masks = {name: int(digits, 16) for name, digits in _MASKS.findall(status)}
    pending = masks.get("SigPnd", 0) | masks.get("ShdPnd", 0)
    deliverable = pending & ~(masks.get("SigBlk", 0) | masks.get("SigIgn", 0) | _INFORMATIONAL)
    return bool(deliverable & ~masks.get("SigCgt", 0) & ~_HALTING)


def was_killed(stat: str) -> bool:
    """Return whether /proc/PID/stat text shows that a signal has ended the process, which is closing its files.

    After a normal exit, its parent relies on those files as if it had closed them itself.
    """
    fields = stat.rpartition(")")[2].split()
    is_exiting = len(fields) > _EXIT_STATUS_AT and bool(int(fields[_FLAGS_AT]) & _EXITING)
    return is_exiting and os.WIFSIGNALED(int(fields[_EXIT_STATUS_AT]))


def gives_up(pid: int) -> bool:
    """Return whether a waiting process or thread has an interrupting signal or was killed; False if unknown."""
    try:
        status = read_process_file(pid, "status")
        return not _ENDED.search(status) and (has_signal(status) or was_killed(read_process_file(pid, "stat")))
    except OSError:
        return False
