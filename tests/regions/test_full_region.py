"""A region whose bricks are full while it is fed."""

import os
from collections.abc import Callable

import pytest

from dwd.model.units import MIB
from tests.cluster.disks import SmallDisk, can_make_disks
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.skipif(not can_make_disks(), reason="needs root")]


def test_it_waits_says_what_helps_and_goes_on(sites: Callable[..., Site]) -> None:
    """It does not fetch again and again what it cannot keep."""
    home, away = sites("home"), sites("away", 256)
    assert isinstance(away.disk, SmallDisk)
    away.enter(home)
    here, there = home.mount(), away.mount()
    durably(here / "file", b"old" * MIB)
    wait_until_same(here, there)
    with (away.disk.path / "ballast").open("wb") as ballast:
        found = os.statvfs(away.disk.path)
        os.posix_fallocate(ballast.fileno(), 0, found.f_bavail * found.f_frsize - 40 * MIB)
    wait_until(lambda: "DWFS_VOLUME_FULL" in away.health_codes(), "it has measured", 20)
    before = home.wire.bytes
    durably(here / "file", os.urandom(MIB))  # one write request, and so one segment
    wait_until(lambda: "not enough free space here" in away.rows()["home"].problem, "it has tried")
    assert home.wire.bytes - before < MIB // 2
    for _ in range(10):  # the feed answers between two tries, and that is no end of it
        assert "deletions in the primary region are replicated only after this data" in away.rows()["home"].problem
    assert away.log.count("not enough free space here") == 1
    away.disk.free()
    wait_until_same(here, there, 40)
