"""Observing whether a mount holds a lease."""

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from tests.harness.stopped import completes_without
from tests.mount.volume import wait_until

_NAMES = count()


@contextmanager
def stopped(pid: int, seconds_max: float | None = None) -> Iterator[None]:
    """Pause a process with SIGSTOP, for at most `seconds_max` if that is given."""
    os.kill(pid, signal.SIGSTOP)
    timer = None if seconds_max is None else threading.Timer(seconds_max, os.kill, (pid, signal.SIGCONT))
    if timer is not None:
        timer.start()
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()
        os.kill(pid, signal.SIGCONT)


def needs_no_daemon(daemon: int, work: Callable[[], object]) -> bool:
    """Return whether `work` completes while the daemon is paused briefly. Poll it to get True reliably."""
    return completes_without(daemon, work, 0.3)


def until_leased(daemon: int, work: Callable[[], object]) -> None:
    """Repeat `work` until the mount can do it without the daemon."""

    def is_leased() -> bool:
        for _ in range(10):
            work()
            time.sleep(0.01)
        return needs_no_daemon(daemon, work)

    wait_until(is_leased, "the mount holds a lease")


def write_next(directory: Path) -> Path:
    """Create a file whose content is its name."""
    path = directory / f"{next(_NAMES):06}"
    path.write_text(path.name)
    return path


def verified_names(directory: Path) -> list[str]:
    """Return the names in a directory, and assert that each file contains its name."""
    names = sorted(os.listdir(directory))
    assert [(directory / name).read_text() for name in names] == names
    return names
