"""Clones, holes and unnamed files on a volume that gains a region."""

import errno
import os
from collections.abc import Callable

import pytest

from dwd.model.units import MIB
from tests.mount.sparse_cases import PUNCH, assert_errno, data_runs, fallocate, link_descriptor
from tests.mount.volume import durably, run
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_region_is_added(sites: Callable[[str], Site]) -> None:
    """Existing clones and holes are resynced. Afterward only lseek works, and copies fall back."""
    home, away = sites("home"), sites("away")
    here, content = home.mount(), os.urandom(2 * MIB)
    durably(here / "source", content)
    run("cp", here / "source", here / "clone")
    with (
        (here / "source").open("r+b") as source,
        os.fdopen(os.open(here, os.O_TMPFILE | os.O_RDWR), "wb", buffering=0) as unnamed,
    ):
        fallocate(source.fileno(), PUNCH, 0, MIB)
        away.enter(home)
        there = away.mount()
        unnamed.write(b"still usable")
        os.fsync(unnamed.fileno())
        assert_errno(errno.ENOENT, link_descriptor, unnamed.fileno(), here / "named")
        assert_errno(errno.EOPNOTSUPP, fallocate, source.fileno(), PUNCH, MIB, 1)
        assert_errno(errno.EOPNOTSUPP, os.open, here, os.O_TMPFILE | os.O_RDWR)
    run("cp", here / "clone", here / "copy")
    wait_until_same(here, there)
    assert [(there / name).read_bytes() for name in ("clone", "copy")] == [content, content]
    with (there / "source").open("rb") as file:
        assert data_runs(file.fileno()) == [(MIB, 2 * MIB)]
    for site in (home, away):
        assert site.ask("fsck")["findings_total"] == 0
