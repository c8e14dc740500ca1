"""A secondary whose bricks fill up during replication."""

import os
from collections.abc import Callable

import pytest

from dwd.model.units import MIB
from tests.cluster.disks import SmallDisk, can_make_disks
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_disks(), reason="needs root"),
]


def test_a_full_secondary_reports_the_remedy_and_resumes_when_space_is_freed(sites: Callable[..., Site]) -> None:
    """It does not repeatedly fetch data that it cannot store."""
    primary, secondary = sites("home"), sites("away", 256)
    assert isinstance(secondary.disk, SmallDisk)
    secondary.enter(primary)
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    durably(primary_mount / "file", b"old" * MIB)
    wait_until_same(primary_mount, secondary_mount)
    with (secondary.disk.path / "ballast").open("wb") as ballast:
        usage = os.statvfs(secondary.disk.path)
        os.posix_fallocate(ballast.fileno(), 0, usage.f_bavail * usage.f_frsize - 40 * MIB)
    wait_until(lambda: "DWFS_VOLUME_FULL" in secondary.health_codes(), "the volume is reported as full", 20)
    before = primary.wire.bytes
    durably(primary_mount / "file", os.urandom(MIB))  # one write request, and so one segment
    wait_until(
        lambda: "not enough free space here" in secondary.rows()["home"].problem,
        "replication reports the lack of space",
    )
    assert primary.wire.bytes - before < MIB // 2
    for _ in range(10):  # a feed reply between two attempts must not clear the problem
        assert "deletions in the primary region are replicated only after this data" in secondary.rows()["home"].problem
    assert secondary.log.count("not enough free space here") == 1
    secondary.disk.free()
    wait_until_same(primary_mount, secondary_mount, 40)
