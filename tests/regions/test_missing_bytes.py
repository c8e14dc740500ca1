"""Bytes are missing in two regions, and their home is lost for good: real daemons."""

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

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_PAGE: Final = 4 * KIB
_MISSING: Final = "DWFS_BYTES_MISSING"
_COLLECTED_S: Final = 3.0  # by then the shards of a dead segment are gone, unless they are kept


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


def _lose_the_home(home: Site, *others: Site) -> None:
    """The others have a write of whose segment the shards went; for the one that has replaced it they wait."""
    here = home.mount()
    home.wire.sever()
    _write(here / "file", os.urandom(MIB))
    _write(here / "file", os.urandom(MIB))
    home.unmount()
    home.stop()
    for shard in [one for brick in home.bricks for one in brick.rglob("*") if one.stat().st_size > 256 * KIB]:
        shard.unlink()
    home.serve()
    home.wire.mend()
    wait_until(lambda: all(_MISSING in one.health_codes() for one in others), "they have the first", 40)
    home.kill()


def test_writes_are_forwarded_into_them_and_count(sites: Callable[[str], Site]) -> None:
    """At level quorum, though neither region will ever have the rest of that file."""
    home, heir, third = sites("home"), sites("heir"), sites("third")
    for site in (heir, third):
        site.enter(home)
    home.ask("geo level", "/", "local")
    home.ask("geo writes", "/", "forward")
    here, there = heir.mount(), third.mount()
    wait_until(lambda: all(len(one.rows()) == 3 and one.rows()["home"].applied for one in (heir, third)), "all met", 30)
    _lose_the_home(home, heir, third)
    assert "`dwd fsck` lists the files" in heir.ask("region promote")["warning"]
    heir.ask("geo level", "/", "quorum")
    wait_until(lambda: third.ask("geo ls")["realms"][0]["level"] == "quorum", "the third has heard of it", 30)
    page = os.urandom(_PAGE)
    _write(there / "file", page, 16 * _PAGE)
    _write(there / "file", b"x", 32 * _PAGE + 1)
    for mount in (there, here):
        assert _read(mount / "file", 16 * _PAGE) == page
        for offset in (0, 17 * _PAGE, 32 * _PAGE):
            with pytest.raises(OSError, match="Input/output error"):
                _read(mount / "file", offset)
    _write(there / "file", os.urandom(MIB))
    wait_until_same(here, there)
    wait_until(lambda: all(_MISSING not in one.health_codes() for one in (heir, third)), "nothing is missing")


@pytest.mark.long
def test_a_whole_sync_has_the_bytes_of_files_that_change_meanwhile(sites: Callable[[str], Site]) -> None:
    """So a region that takes over right behind it can read all. More segments than are fetched at once."""
    home, heir = sites("home"), sites("heir")
    here = home.mount()
    contents = {f"{name:02}": os.urandom(SEGMENT_BYTES_MAX) for name in range(11)}
    for name, content in contents.items():
        _write(here / name, content)
    home.wire.rate = MIB
    heir.enter(home)
    wait_until(lambda: home.wire.bytes > 256 * KIB, "the first bytes cross", 30)
    _write(here / "slow", os.urandom(SEGMENT_BYTES_MAX))  # what follows the sync waits for this
    (here / "09").unlink()
    _write(here / "10", os.urandom(SEGMENT_BYTES_MAX))
    time.sleep(_COLLECTED_S)
    home.wire.rate = 4 * SEGMENT_BYTES_MAX
    wait_until(lambda: home.wire.bytes > 10.5 * SEGMENT_BYTES_MAX, "most has crossed", 60)
    home.wire.rate = SEGMENT_BYTES_MAX // 2
    wait_until(lambda: "full resync from region 1 is complete" in heir.log, "the sync has ended", 60)
    home.kill()
    heir.ask("region promote")
    assert {one.name: one.read_bytes() for one in heir.mount().iterdir() if one.name != "slow"} == contents
