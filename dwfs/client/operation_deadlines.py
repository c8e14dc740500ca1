"""The deadline that all waits of one kernel request share, so that a reply to one of its steps does not restart it.

The time runs from the request's first wait. Only the task that serves the request is limited: the tasks that it starts
and its prefetches are not.
"""

import math
from typing import Final

import trio

# The tasks that are serving a request (dwfs.fuse.errno_map), with their deadlines once they have waited.
DEADLINES: Final[dict[trio.lowlevel.Task, float]] = {}


def operation_deadline(timeout: float) -> float:
    """Return the time by which a wait of the current task must end, which is infinite outside a request."""
    task = trio.lowlevel.current_task()
    if task not in DEADLINES:
        return math.inf
    deadline = DEADLINES[task] = min(DEADLINES[task], trio.current_time() + timeout)
    return deadline


def restart_deadline() -> None:
    """Start the request's time again, because a write of this mount has completed and outdated a successful step.

    That recurs for as long as programs keep writing, although nothing is stuck.
    """
    if (task := trio.lowlevel.current_task()) in DEADLINES:
        DEADLINES[task] = math.inf


class SuspendedDeadline:
    """A block in which each wait has only its own timeout. If it succeeds, its time does not count for the request.

    It is for work that grows with the amount of data, or whose failure would lose acknowledged data.
    """

    __slots__ = ("_began", "_deadline")

    def __enter__(self) -> None:
        self._began = trio.current_time()
        self._deadline = DEADLINES.pop(trio.lowlevel.current_task(), None)

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        if self._deadline is not None:
            now = trio.current_time()
            DEADLINES[trio.lowlevel.current_task()] = self._deadline + (0 if failure else now - self._began)
