"""A workload and checks for migrations between disks and a bucket."""

import hashlib
import os
import threading
import time
from contextlib import contextmanager

from tests.mount.volume import durably, wait_until


@contextmanager
def load(root, digests):
    """Write and verify files in a thread. `digests` gets every file that was synced."""
    stop, errors = threading.Event(), []

    def work():
        try:
            while not stop.wait(0.2):
                write(root, f"load{len(digests)}", 300_000, digests)
                verify(root, dict([list(digests.items())[time.monotonic_ns() % len(digests)]]))
        except (OSError, AssertionError) as error:
            errors.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert not errors


def write(root, name, size, digests):
    content = os.urandom(size)
    durably(root / name, content)
    digests[name] = hashlib.sha256(content).digest()


def verify(root, digests):
    for name, digest in digests.items():
        with (root / name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert hashlib.sha256(file.read()).digest() == digest, name


def shards(node):
    return {row["id"]: row["shards"] for row in node.request("brick ls")["bricks"]}


def on_disks(node):
    return sum(count for number, count in shards(node).items() if number != 1001)


def modes(node, path):
    return {row["protection"] for row in node.request("where", path)["segments"]}


def assert_clean(node):
    def is_healed():  # the counts are those of the last round, which may have begun before the data moved
        healing = node.request("heal status", check=False)["healing"]
        return healing["state"] == "whole" and not healing["at_fallback"]

    wait_until(is_healed, "healing is idle")
    status = node.request("status")
    assert (status["state"], status["problems"], status["protection_now"]) == ("serving", [], "bucket")
    assert (status["redundancy"], status["migration"], status["space"]["total"]) == (None, None, 1 << 50)
    assert node.request("health")["codes"] == []
    assert node.request("where", "/")["zero_margin"] == 0
