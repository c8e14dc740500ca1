"""Redundancy is that of the real failure domains, and existing data gains it when a volume grows."""

import os
import shutil
from pathlib import Path

import pytest

from dwd.model.units import GIB
from tests.cluster.disks import can_make_disks
from tests.harness.idleness import wait_until_idle
from tests.mount.volume import durably, dwd, dwfs, run, umount, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_existing_files_survive_the_first_node_after_two_small_nodes_join(clusters, tmp_path):
    cluster = clusters()
    first, second, third = (cluster.machine() for _ in range(3))
    first.serve()
    files = {f"file{number}": os.urandom(2 << 20) for number in range(4)}
    mount = first.mount()
    for name, data in files.items():
        durably(mount / name, data)
    first.request("snapshot create", "old")
    (mount / "file0").unlink()
    first.unmount()
    assert first.request("status")["redundancy"] == {"domain": "disk", "domains": 1, "failures_tolerated": 0}

    first.request("heal set", "--operations", "1")  # slow enough to see the warning
    for machine in (second, third):
        token = first.request("token create", "--listen", first.address)["token"]
        where = ("--name", machine.name, "--listen", machine.address, "--brick", machine.bricks[0])
        dwd("join", "--data", machine.data, "--token", token, *where)
        machine.serve()
        if machine is second:
            wait_until(lambda: "DWFS_DATA_ON_ONE_NODE" in first.health_codes(), "health warns")
            status = first.request("status")
            assert (status["healing"]["state"] != "whole", status["redundancy"]["failures_tolerated"]) == (True, 0)
    cluster.wait_for_voters(3)
    first.request("heal set", "--operations", "0")
    wait_until_idle(*cluster.machines)
    assert "DWFS_DATA_ON_ONE_NODE" not in first.health_codes()
    assert first.request("status")["redundancy"] == {"domain": "node", "domains": 3, "failures_tolerated": 1}

    first.kill()
    assert (second.mount() / "file1").read_bytes() == files["file1"]
    dwfs("mount", "--data", third.data, "-o", "snapshot=old", tmp_path)
    try:
        assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == files
    finally:
        umount(tmp_path)
    first.serve()


@pytest.mark.skipif(not (can_make_disks() and shutil.which("mkfs.btrfs")), reason="needs root, loop devices and btrfs")
def test_subvolumes_of_one_disk_count_as_one_disk(volumes):
    volume = volumes()
    image, disk = volume.root / "image", volume.root / "disk"
    with image.open("wb") as file:
        file.truncate(4 * GIB)
    disk.mkdir()
    if "btrfs" not in Path("/proc/filesystems").read_text():
        pytest.skip("this kernel has no btrfs")
    run("mkfs.btrfs", "-q", image)
    run("mount", "-o", "loop", image, disk)
    volume.devices.append(disk)
    volume.announce("fail together")
    for number in range(6):
        run("btrfs", "subvolume", "create", disk / str(number))
    volume.mount(*(f"--brick={disk}/{number}" for number in range(6)))
    status = volume.request("status")
    assert 2 * GIB < status["space"]["total"] < 4 * GIB * 4 / 6
    assert status["redundancy"] == {"domain": "disk", "domains": 1, "failures_tolerated": 0}
    assert "DWFS_SHARED_DEVICE" in {row["code"] for row in volume.request("health", check=False)["codes"]}
