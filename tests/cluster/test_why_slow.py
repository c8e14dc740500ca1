"""`dwfs why-slow` names a slow follower that delays the leader's mounts."""

import json
import os
import signal
import threading
import time
from collections.abc import Callable
from itertools import count

import pytest

from tests.cluster.machines import Cluster
from tests.mount.volume import dwfs

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_slow_follower_is_named(clusters: Callable[[], Cluster]) -> None:
    """With two nodes, every commit needs the follower."""
    cluster = clusters()
    cluster.begin(2)
    leader = cluster.leader()
    assert leader is not None
    number, follower = next((n, machine) for n, machine in enumerate(cluster.machines, 1) if machine is not leader)
    path, stop = leader.mount(), threading.Event()

    def pause_repeatedly() -> None:
        while not stop.wait(0.1):
            os.kill(follower.pid, signal.SIGSTOP)
            stop.wait(0.3)
            os.kill(follower.pid, signal.SIGCONT)

    slow = threading.Thread(target=pause_repeatedly)
    slow.start()
    end = time.monotonic() + 5
    directory_fd = os.open(path, os.O_RDONLY)
    try:
        for index in count():
            (path / f"folder{index}").mkdir()
            os.fsync(directory_fd)  # under a lease, mkdir alone does not wait for the commit
            if time.monotonic() > end:
                break
    finally:
        os.close(directory_fd)
        stop.set()
        slow.join()
    done = dwfs("why-slow", "--json", path, check=False)
    (report,) = json.loads(done.stdout)["mounts"]
    assert (done.returncode, report["cause"]) == (1, "node"), report
    assert report["summary"].startswith(f"node {number}, ")
