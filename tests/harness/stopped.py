"""Checks that work is served from a cache, by stopping the process that would otherwise have to serve it."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait

from tests.harness.time_limits import HANG_S


def completes_without(pid, work, seconds=1.0):
    """Return whether `work` finishes while a process is stopped. It finishes in either case."""
    with ThreadPoolExecutor(1) as threads:
        os.kill(pid, signal.SIGSTOP)
        try:
            done = threads.submit(work)
            finished = bool(wait([done], seconds).done)
        finally:
            os.kill(pid, signal.SIGCONT)
        done.result()
    return finished


def assert_completes_without(pid, work):
    """Assert that `work` finishes while a process is stopped, and not because a call of the mount timed out."""
    assert completes_without(pid, work, HANG_S / 3)


def in_some_attempt(attempt, attempts=6):
    """Return whether an attempt succeeds. For long tests, in which a lease may come too late or expire."""
    return any(attempt(number) for number in range(attempts))
