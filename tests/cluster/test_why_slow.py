"""A follower that is slow holds up its leader's mounts: `dwfs why-slow` names it."""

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

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_slow_follower_is_named(clusters: Callable[[], Cluster]) -> None:
    """Of two nodes, none decides anything without the other."""
    cluster = clusters()
    cluster.begin(2)
    leader = cluster.leader()
    assert leader is not None
    number, follower = next((n, machine) for n, machine in enumerate(cluster.machines, 1) if machine is not leader)
    path, over = leader.mount(), threading.Event()

    def hesitate() -> None:
        while not over.wait(0.1):
            os.kill(follower.pid, signal.SIGSTOP)
            over.wait(0.3)
            os.kill(follower.pid, signal.SIGCONT)

    slow = threading.Thread(target=hesitate)
    slow.start()
    end = time.monotonic() + 5
    for each in count():
        (path / f"folder{each}").mkdir()
        if time.monotonic() > end:
            break
    over.set()
    slow.join()
    done = dwfs("why-slow", "--json", path, check=False)
    (said,) = json.loads(done.stdout)["mounts"]
    assert (done.returncode, said["cause"]) == (1, "node"), said
    assert said["summary"].startswith(f"node {number}, ")
