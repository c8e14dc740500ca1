"""A network partition that separates the leader from the majority."""

import os

import pytest

from tests.cluster.simulated import in_background, is_clean, mount_on, start_cluster
from tests.system_simulation.faults import isolated
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated


@pytest.mark.long
@simulated
def test_the_majority_continues_while_the_leader_is_partitioned():
    """Operations on the old leader wait, and are applied once when it is reconnected."""
    nodes, files = start_cluster(), {}
    mounts, deadline = [mount_on(node) for node in nodes], now() + 14

    def write(mount):
        while now() < deadline:
            name, content = f"{mount}-{now()}", os.urandom(3000)
            with mount.open(f"/new-{name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL) as file:  # fails if applied twice
                file.write(content)
                file.fsync()
            mount.rename(f"/new-{name}", f"/{name}")  # likewise
            files[name] = content
            sleep(0.3)

    writers = [in_background(write, mount) for mount in mounts]
    sleep(2)
    with isolated([nodes[0].host]):
        began = now()
        mounts[1].write_file("/after", files.setdefault("after", b"after"))
        assert now() - began < 20
        sleep(6)
    for writer in writers:
        writer()
    for mount in mounts:
        assert {name: mount.read_file(f"/{name}") for name in mount.listdir("/")} == files
    wait_until(lambda: is_clean(nodes[0]), "fsck is clean", 300)
