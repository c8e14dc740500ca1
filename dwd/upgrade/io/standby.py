"""A script that loads a daemon, stops its predecessor and takes over the data directory.

Usage: PYTHON -P standby.py serve OPTION...

It runs in the installation being switched to, which may be any release, so it imports nothing else from this one.
Standard input is a socket. The script sends one byte once the daemon is loaded, and then reads a JSON line with the
lock file and the processes to stop. If the socket closes first, it exits without changing anything. Otherwise it
completes the switch even if `dwd upgrade` is killed, so the node is not left without a daemon.

Loading first shortens the pause, and lets this process take the lock before a daemon that a mount starts.
"""

import fcntl
import gc
import importlib
import importlib.util
import json
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

_POLL_S = 0.005


def _signal(processes: Sequence[int], number: int) -> None:
    for process in processes:
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(process, number)


def _wait_for_release(lock: int, processes: Sequence[int], seconds: float) -> bool:
    """Wait until the lock is free, or the processes have exited and another has taken it."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        if len(select.select(processes, [], [], 0)[0]) == len(processes):
            return True
        time.sleep(_POLL_S)
    return False


def _replace(path: str, pids: Sequence[int], stop_s: float) -> None:
    """Stop the processes, and kill those that take too long."""
    processes = []
    for pid in pids:
        with suppress(ProcessLookupError):
            processes.append(os.pidfd_open(pid))
    with Path(path).open("rb") as lock:
        for number in (signal.SIGTERM, signal.SIGKILL):
            _signal(processes, number)
            if _wait_for_release(lock.fileno(), processes, stop_s):
                break
    for process in processes:
        os.close(process)


def main() -> int:
    """Run the daemon and return its exit code."""
    entry = importlib.import_module("dwd.__main__")
    gc.disable()
    importlib.import_module("dwd.daemon.app" if importlib.util.find_spec("dwd.daemon") else "dwd.app")
    gc.freeze()
    gc.enable()
    try:
        os.write(0, b"\n")
        order = sys.stdin.buffer.readline()
    except ConnectionError:
        return 0
    if not order:
        return 0
    with Path(os.devnull).open("rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    _replace(*json.loads(order))
    return int(entry.main())


if __name__ == "__main__":
    sys.exit(main())
