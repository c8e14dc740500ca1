"""Faults of mounts that seeds have found."""

from tests.system_simulation.deployment import client_only_mount, start_region
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import Region
from tests.system_simulation.scripted import simulated


@simulated
def test_a_mount_without_its_listed_nodes_logs_little_and_keeps_its_files_for_a_new_list():
    region = start_region(Region("east"), 3)
    mount = client_only_mount("mount", region)
    mount.servers = region.nodes[2:]
    mount.mount().mkdir("/work")
    for number in range(5):
        mount.write_file(f"/work/{number}", b"closed", syncs=False)
    region.nodes[2].kill()
    sleep(90)
    assert sum("could not be returned" in line for _, line in HISTORY.lines) < 5
    mount.unmount()
    mount.servers = region.nodes[:2]
    assert mount.mount().read_file("/work/4") == b"closed"
