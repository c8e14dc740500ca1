"""A write whose bytes never come stands over acknowledged ones, and the home is lost for good: real daemons."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from dwd.model.units import MIB
from tests.mount.volume import wait_until
from tests.regions.sites import Site

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def _write(path: Path, data: bytes) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _files(site: Site) -> set[Path]:
    return {one for brick in site.bricks for one in brick.rglob("*") if one.is_file()}


@pytest.mark.long
def test_the_new_home_has_what_was_acknowledged(sites: Callable[[str], Site]) -> None:
    """Of two later writes the home has lost the shards: the first is missing in the other, the second never comes."""
    home, heir = sites("home"), sites("heir")
    heir.enter(home)
    home.ask("geo level", "/", "quorum")
    wait_until(lambda: heir.ask("geo ls")["realms"][0]["level"] == "quorum", "it follows", 90)
    here, old = home.mount(), os.urandom(MIB)
    _write(here / "file", old)
    home.ask("region pause", "heir")  # so that nobody waits for it
    heir.ask("region pause", "home")  # and no question of it waits there
    before = _files(home)
    for _ in range(2):
        _write(here / "file", os.urandom(MIB))
    home.unmount()
    home.stop()
    for shard in _files(home) - before:
        shard.unlink()
    home.serve()
    home.ask("region resume", "heir")
    heir.ask("region resume", "home")
    wait_until(lambda: "DWFS_BYTES_MISSING" in heir.health_codes(), "it has the first", 90)
    home.kill()
    heir.ask("region promote")
    wait_until(lambda: "DWFS_BYTES_MISSING" not in heir.health_codes(), "the bytes are back", 90)
    assert (heir.mount() / "file").read_bytes() == old
