"""File data is missing in two regions and the primary is lost for good (real daemons)."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.units import KIB, MIB
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_PAGE: Final = 4 * KIB
_MISSING: Final = "DWFS_BYTES_MISSING"
_COLLECTED_S: Final = 3.0  # by then the shards of a dead segment are deleted, unless they are pinned


def _write(path: Path, data: bytes, offset: int = 0) -> None:
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        os.pwrite(file, data, offset)
        os.fsync(file)
    finally:
        os.close(file)


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        return os.pread(file.fileno(), _PAGE, offset)


def _lose_the_primary(primary: Site, *secondaries: Site) -> None:
    """Kill the primary after the secondaries apply a write whose shards are lost, but not the one that replaces it."""
    primary_mount = primary.mount()
    primary.wire.sever()
    _write(primary_mount / "file", os.urandom(MIB))
    _write(primary_mount / "file", os.urandom(MIB))
    primary.unmount()
    primary.stop()
    for shard in [path for brick in primary.bricks for path in brick.rglob("*") if path.stat().st_size > 256 * KIB]:
        shard.unlink()
    primary.serve()
    primary.wire.repair()
    wait_until(
        lambda: all(_MISSING in site.health_codes() for site in secondaries),
        "the secondaries have applied the first write",
        40,
    )
    primary.kill()


def test_forwarded_writes_into_missing_data_reach_a_quorum(sites: Callable[[str], Site]) -> None:
    """They succeed at level quorum, although neither region will ever have the rest of the file."""
    primary, successor, third = sites("home"), sites("heir"), sites("third")
    for site in (successor, third):
        site.enter(primary)
    primary.request("geo level", "/", "local")
    primary.request("geo writes", "/", "forward")
    successor_mount, third_mount = successor.mount(), third.mount()
    wait_until(
        lambda: all(len(site.rows()) == 3 and site.rows()["home"].applied for site in (successor, third)),
        "all regions are connected",
        30,
    )
    _lose_the_primary(primary, successor, third)
    assert "`dwd fsck` lists the files" in successor.request("region promote")["warning"]
    successor.request("geo level", "/", "quorum")
    wait_until(
        lambda: third.request("geo ls")["realms"][0]["level"] == "quorum",
        "the level is replicated to the third region",
        30,
    )
    page = os.urandom(_PAGE)
    _write(third_mount / "file", page, 16 * _PAGE)
    _write(third_mount / "file", b"x", 32 * _PAGE + 1)
    for mount in (third_mount, successor_mount):
        assert _read(mount / "file", 16 * _PAGE) == page
        for offset in (0, 17 * _PAGE, 32 * _PAGE):
            with pytest.raises(OSError, match="Input/output error"):
                _read(mount / "file", offset)
    _write(third_mount / "file", os.urandom(MIB))
    wait_until_same(successor_mount, third_mount)
    wait_until(lambda: all(_MISSING not in site.health_codes() for site in (successor, third)), "nothing is missing")


def test_a_full_resync_fetches_the_data_of_files_that_change_during_it(sites: Callable[[str], Site]) -> None:
    """A region that is promoted right after the resync can therefore read every file.

    The test writes more segments than are fetched at once.
    """
    primary, successor = sites("home"), sites("heir")
    primary_mount = primary.mount()
    contents = {f"{name:02}": os.urandom(SEGMENT_BYTES_MAX) for name in range(11)}
    for name, content in contents.items():
        _write(primary_mount / name, content)
    primary.wire.rate = MIB
    successor.enter(primary)
    wait_until(lambda: primary.wire.bytes > 256 * KIB, "the data transfer has started", 30)
    _write(primary_mount / "slow", os.urandom(SEGMENT_BYTES_MAX))  # changes after the resync queue behind this one
    (primary_mount / "09").unlink()
    _write(primary_mount / "10", os.urandom(SEGMENT_BYTES_MAX))
    time.sleep(_COLLECTED_S)
    primary.wire.rate = 4 * SEGMENT_BYTES_MAX
    wait_until(lambda: primary.wire.bytes > 10.5 * SEGMENT_BYTES_MAX, "most of the data is transferred", 60)
    primary.wire.rate = SEGMENT_BYTES_MAX // 2
    wait_until(lambda: "full resync from region 1 is complete" in successor.log, "the resync is complete", 60)
    primary.kill()
    successor.request("region promote")
    assert {path.name: path.read_bytes() for path in successor.mount().iterdir() if path.name != "slow"} == contents
