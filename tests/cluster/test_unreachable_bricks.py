"""Reads on a cluster that has a quorum, but too few reachable bricks for a file."""

import random
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_read_waits_for_the_restart_of_the_node_that_has_its_data(clusters):
    cluster, content = clusters(), random.Random(1).randbytes(300_000)
    cluster.begin(3)
    reader, _, holder = cluster.machines
    path = reader.mount() / "file"
    wait_until(lambda: [row["state"] for row in reader.request("status")["bricks"]] == ["online"] * 6, "bricks respond")
    reader.request("protect", "/", "3+0")
    durably(path, content)
    reader.unmount()  # drops the kernel's cache
    reader.mount()
    holder.kill()
    with ThreadPoolExecutor() as pool:
        read = pool.submit(path.read_bytes)
        assert not wait([read], 3).done, read.exception()
        holder.serve()
        assert read.result() == content
