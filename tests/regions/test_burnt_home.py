"""The home is lost while the only other region is in the middle of a whole sync."""

import os
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.mount, pytest.mark.slow]
_MISSING: Final = "DWFS_BYTES_MISSING"


@pytest.mark.long
def test_a_mixture_is_taken_over_by_force(sites: Callable[[str], Site]) -> None:
    """It is a sound tree then, in which what had not come is missing until it is written.

    The old home comes back after all, keeps what it had, and is alike.
    """
    home, away = sites("home"), sites("away")
    here, content = home.mount(), os.urandom(3 * SEGMENT_BYTES_MAX)
    (here / "folder").mkdir()
    (here / "folder/large").write_bytes(content)
    home.unmount()
    home.wire.rate = SEGMENT_BYTES_MAX // 4
    away.enter(home)
    wait_until(lambda: home.wire.bytes > SEGMENT_BYTES_MAX // 8, "bytes are on their way")
    assert _MISSING not in away.health_codes()
    home.stop()
    assert "--force" in away.ask("region promote", check=False)["error"]["message"]
    assert "may mix two points in time" in away.ask("region promote", "--force")["warning"]
    errors = [row for row in away.ask("fsck", check=False)["findings"] if row["severity"] != "info"]
    assert [(row["code"], row["subject"]) for row in errors] == [("missing-bytes", "/lost+found-3")]
    wait_until(lambda: _MISSING in away.health_codes(), "health tells of it")
    there = away.mount()
    assert sorted(os.listdir(there)) == ["lost+found-2", "lost+found-3"]
    with pytest.raises(OSError, match="Input/output error"):
        (there / "lost+found-3").read_bytes()
    with (there / "lost+found-3").open("r+b") as file:
        file.write(bytes(reversed(content)))
    (there / "afterwards").write_bytes(b"written at the new home")
    home.wire.rate = 0
    home.serve()
    wait_until_same(home.mount(), there, 60)
    assert [kept.read_bytes() == content for kept in home.data.glob("unshipped/*/folder/large")] == [True]
