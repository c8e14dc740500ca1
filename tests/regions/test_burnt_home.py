"""The home is lost while the only other region is in the middle of a whole sync."""

import os
from collections.abc import Callable

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_mixture_is_taken_over_by_force(sites: Callable[[str], Site]) -> None:
    """It is a sound tree then; the old home comes back after all, keeps what it had, and is alike."""
    home, away = sites("home"), sites("away")
    here, content = home.mount(), os.urandom(3 * SEGMENT_BYTES_MAX)
    (here / "folder").mkdir()
    (here / "folder/large").write_bytes(content)
    home.unmount()
    home.wire.rate = SEGMENT_BYTES_MAX // 4
    away.enter(home)
    wait_until(lambda: home.wire.bytes > SEGMENT_BYTES_MAX // 8, "bytes are on their way")
    home.stop()
    assert "--force" in away.ask("region promote", check=False)["error"]["message"]
    assert "a mixture of two moments" in away.ask("region promote", "--force")["warning"]
    away.ask("fsck")
    there = away.mount()
    assert [name.startswith("lost+found-") for name in sorted(os.listdir(there))] == [True, True]
    (there / "afterwards").write_bytes(b"written at the new home")
    home.wire.rate = 0
    home.serve()
    wait_until_same(home.mount(), there, 60)
    assert [kept.read_bytes() == content for kept in home.data.glob("unshipped/*/folder/large")] == [True]
