"""Faults of disks and copies that seeds have found."""

import os
import shutil

from dwd.model.units import MIB
from tests.system_simulation.deployment import start_region
from tests.system_simulation.machine.scheduler import sleep, spawn
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until
from tests.system_simulation.scripted import simulated


def _codes(node):
    return {found["code"] for found in node.dwd("health")["codes"]}


@simulated
def test_protection_returns_soon_after_a_full_disk_has_space_again():
    region = start_region(Region("east"), 1)
    node, disk = region.nodes[0], region.nodes[0].disks[-1]
    mount = Mount("mount", region, node).mount()
    disk.leave_free(0)
    for name in ("/first", "/second"):
        mount.write_file(name, b"x" * MIB)
    sleep(60)
    assert "DWFS_AT_FALLBACK" in _codes(node)
    disk.leave_free(None)
    wait_until(lambda: not _codes(node), "the volume is healthy", 60)


@simulated
def test_copies_spread_soon_after_a_full_node_has_space_again():
    region = start_region(Region("east"), 3)
    wait_until(lambda: region.dwd("protect", "/", "Replica3"), "the mode is set")
    mount, node = Mount("mount", region, region.nodes[0]).mount(), region.nodes[2]
    for disk in node.disks:
        disk.leave_free(0)
    sleep(40)
    mount.write_file("/file", b"x" * MIB)
    sleep(20)
    for disk in node.disks:
        disk.leave_free(None)
    wait_until(lambda: any(any(brick.glob("shards/*/*")) for brick in node.bricks), "the node has a copy", 45)


@simulated
def test_a_cluster_does_not_report_a_lost_mirror_that_it_will_never_replace():
    node = start_region(Region("east"), 3).nodes[0]
    disk = next(disk for disk in node.disks if (disk.path / "brick/metadata/wal").exists())
    disk.unplug()
    wait_until(lambda: "DWFS_BRICK_MISSING" in _codes(node), "the brick is missed")
    sleep(5)
    disk.plug_in()
    wait_until(lambda: not _codes(node), "the volume is healthy", 30)


@simulated
def test_groups_start_from_a_copy_in_which_links_became_directories():
    region = start_region(Region("east"), 3)
    node = region.nodes[1]
    mount = Mount("mount", region, region.nodes[0]).mount()
    mount.mkdir("/work")
    region.dwd("partition enable", "/work")
    mount.mkdir("/work/a")
    region.dwd("partition split", "/work/a")
    node.stop()
    copy = shutil.copytree(node.data, node.data.with_name("copy"), ignore=shutil.ignore_patterns("*.sock"))
    shutil.rmtree(node.data)
    copy.rename(node.data)
    node.start()
    wait_until((node.data / "groups/1/mount.sock").exists, "the group serves", 30)
    assert (node.data / "groups/1/cluster").is_symlink()


@simulated
def test_a_group_whose_log_fails_exits_without_a_traceback():
    region = start_region(Region("east"), 1)
    mount = Mount("mount", region, node := region.nodes[0]).mount()
    mount.mkdir("/work")
    region.dwd("partition enable", "/work")
    mount.mkdir("/work/a")
    region.dwd("partition split", "/work/a")
    file, group = mount.open("/work/a/file", os.O_WRONLY | os.O_CREAT), node.processes[1]
    file.write(b"data")
    node.data_disk.is_failing = True
    spawn(file.fsync)
    assert group.wait(10) == 1
