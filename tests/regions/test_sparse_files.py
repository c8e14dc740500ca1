"""Clones, holes and unnamed files on a volume that gains a region."""

import os
from collections.abc import Callable

import pytest

from dwd.model.units import MIB
from tests.mount.renameat2 import WHITEOUT, renameat2
from tests.mount.sparse_cases import PUNCH, data_runs, fallocate, link_descriptor
from tests.mount.volume import durably, run
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_clones_and_holes_survive_adding_a_region(sites: Callable[[str], Site]) -> None:
    """Existing clones, holes and unnamed files are resynced. Afterward, only clones fall back to copies."""
    primary, secondary = sites("home"), sites("away")
    primary_mount, content = primary.mount(), os.urandom(2 * MIB)
    durably(primary_mount / "source", content)
    run("cp", primary_mount / "source", primary_mount / "clone")
    with (
        (primary_mount / "source").open("r+b") as source,
        os.fdopen(os.open(primary_mount, os.O_TMPFILE | os.O_RDWR), "wb", buffering=0) as unnamed,
    ):
        fallocate(source.fileno(), PUNCH, 0, MIB)
        secondary.enter(primary)
        secondary_mount = secondary.mount()
        unnamed.write(b"still usable")
        os.fsync(unnamed.fileno())
        link_descriptor(unnamed.fileno(), primary_mount / "named")
        fallocate(source.fileno(), PUNCH, MIB, 1)
    assert renameat2(primary_mount / "named", primary_mount / "moved", WHITEOUT) == 0
    run("cp", primary_mount / "clone", primary_mount / "copy")
    wait_until_same(primary_mount, secondary_mount)
    assert [(secondary_mount / name).read_bytes() for name in ("clone", "copy")] == [content, content]
    with (secondary_mount / "source").open("rb") as file:
        assert data_runs(file.fileno()) == [(MIB + 1, 2 * MIB)]
    assert (secondary_mount / "moved").read_bytes() == b"still usable"
    for site in (primary, secondary):
        assert site.request("fsck")["findings_total"] == 0
