"""The seals of a region through a restore and a recovery, on real daemons."""

import errno
import os
import shutil

import pytest

from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.mount.sparse_cases import assert_errno
from tests.mount.volume import durably, wait_until
from tests.recovery.test_backup import backup
from tests.regions.sites import wait_until_same
from tests.regions.test_features import RECORD

pytestmark = [pytest.mark.mount, pytest.mark.slow]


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
