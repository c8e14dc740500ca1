"""Whether this process comes late to what is due, and whether it and its daemon get a core when they want one.

Told by what looks twice a second anyway (dwfs.interrupting): two small files of /proc, 30 µs.
"""

import os
from collections.abc import Callable
from time import monotonic
from typing import Final, TypeAlias

from dwfs.lately import Lately
from dwfs.procfs import read_process_file

_STARVED_NS: Final = 50_000_000  # that it waited for a core between two looks; less is no news

Turns: TypeAlias = tuple[int, int]  # nanoseconds on a core, and waiting for one, since the process began


class Lateness:
    """One for each mount."""

    def __init__(self, lately: Lately, daemon: Callable[[], int], turns: Callable[[int], Turns]) -> None:
        """`daemon`: its process now; 0: there is none. `turns`: of a process (turns_of)."""
        self._lately = lately
        self._daemon = daemon
        self._turns_of = turns
        self._turns: dict[int, Turns] = {}
        self._looked = monotonic()

    def came(self, late_s: float) -> None:
        """Something was due so long ago, and is done now."""
        self._lately.came_late(late_s)
        now = monotonic()
        before, self._turns = self._turns, {pid: self._turns_of(pid) for pid in (os.getpid(), self._daemon()) if pid}
        if any(is_starved(before.get(pid, turns), turns) for pid, turns in self._turns.items()):
            self._lately.was_starved(self._looked, now)
        self._looked = now


def is_starved(before: Turns, now: Turns) -> bool:
    """Whether a process has since waited for a core for long, and longer than it had one."""
    ran, waited = now[0] - before[0], now[1] - before[1]
    return waited >= _STARVED_NS and waited > ran


def turns_of(pid: int) -> Turns:
    """Of the process's main thread, which has its loop; nothing where the kernel does not count that."""
    try:
        ran, waited, _ = read_process_file(pid, "schedstat").split()
    except (OSError, ValueError):
        return 0, 0
    return int(ran), int(waited)
