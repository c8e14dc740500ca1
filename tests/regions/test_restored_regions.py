"""The seals and inode numbers of a region through a restore and a recovery, on real daemons."""

import errno
import os
import shutil

import pytest

from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.mount.sparse_cases import assert_errno
from tests.mount.volume import durably, wait_until
from tests.recovery.commands import backup, drill, scratch  # noqa: F401  fixture
from tests.regions.features import RECORD
from tests.regions.sites import wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_restore_pins_the_directories_above_a_former_realm(two, clusters, tmp_path):  # noqa: F811
    east, copy = two[0], clusters().machine()
    (east.mount() / "outer/inner").mkdir(parents=True)
    east.request("geo level", "/outer/inner", "quorum")
    durably(east.path / "outer/inner/file")
    east.request("retention hold", "/outer/inner/file", "--name=case")
    backup(east.data, "create", tmp_path / "target")
    backup(copy.data, "restore", tmp_path / "target")
    copy.serve()
    assert_errno(errno.EPERM, os.rename, copy.mount() / "outer", copy.path / "moved")
    copy.request("retention release", "/", "--name=case", "--yes")
    (copy.path / "outer").rename(copy.path / "moved")
    assert copy.request("fsck")["findings_total"] == 0


def test_a_replica_that_is_recovered_from_a_checkpoint_keeps_its_seals(two):
    east, west = two

    def checkpoints():
        return {path.name for brick in west.bricks for path in brick.glob("checkpoints/*.checkpoint")}

    durably(east.mount() / "file", RECORD)
    wait_until_same(east.path, west.mount())
    west.unmount()
    wait_until(checkpoints, "the replica has taken its regular checkpoint")
    before = checkpoints()
    east.request("retention hold", "/file")
    wait_until(lambda: checkpoints() - before, "the replica takes a checkpoint", 20)
    west.kill()
    west.wire.end()
    for directory in ("wal", "store"):
        shutil.rmtree(west.data / directory)
    assert "seals from other regions" in str(west.request("recover", "--detach", "--yes")["warnings"])
    west.serve()
    assert_errno(errno.EPERM, os.unlink, west.mount() / "file")


@pytest.mark.parametrize("source", [0, 1])
def test_a_region_that_is_restored_after_a_failover_admits_new_regions(two, sites, clusters, tmp_path, source):  # noqa: F811
    (east, west), copy, north = two, clusters().machine(), sites("north")
    durably(east.mount() / "east", RECORD)
    wait_until_same(east.path, west.mount())
    west.request("region promote")
    durably(west.path / "west")
    wait_until_same(east.path, west.path)
    backup(two[source].data, "create", tmp_path / "target")
    backup(copy.data, "restore", tmp_path / "target")
    copy.serve()
    token = copy.request("region token create", "--listen", copy.address)["token"]
    assert north.request("region add", "--token", token)["id"] == 3
    durably(copy.mount() / "copy")
    wait_until_same(copy.path, north.mount())
    north.request("region promote")
    durably(north.path / "north")
    wait_until_same(copy.path, north.path)
    assert len({path.stat().st_ino for path in copy.path.iterdir()}) == 4
    assert copy.request("fsck")["findings_total"] == 0


def test_the_region_drill_runs_in_the_second_region(two, scratch):  # noqa: F811
    durably(two[0].mount() / "file")
    wait_until_same(two[0].path, two[1].mount())
    assert drill(two[1], scratch, "region")["problems"] == []
