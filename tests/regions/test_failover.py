"""Automatic failover from a lost primary, with real daemons."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.harness.time_limits import time_limit
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

_FAILOVER_TIMEOUT_S: Final = 90  # failover takes about twelve seconds on an idle machine


@pytest.fixture
def three(sites: Callable[[str], Site]) -> tuple[Site, Site, Site]:
    """Two data regions and a witness, with automatic failover. The first region is the primary."""
    first, second, witness = sites("one"), sites("two"), sites("witness")
    second.enter(first)
    # refused with only two regions, and at level local
    assert first.refusal("geo failover", "/", "on") == "region-refused"
    witness.enter(first, "--witness")
    first.request("geo level", "/", "quorum")
    assert first.request("geo failover", "/", "on")["realm"]["fails_over"]
    assert first.refusal("geo level", "/", "local") == "region-refused"
    wait_until(lambda: _primary(second) == ("one", 1), "the setting is replicated", time_limit(30))
    return first, second, witness


def _primary(first: Site) -> tuple[str, int]:
    (realm,) = first.request("geo ls")["realms"]
    return realm["home"], realm["epoch"]


def _mounts(first: Site, second: Site) -> tuple[Path, Path]:
    first_mount, second_mount = first.mount(), second.mount()
    (first_mount / "large").write_bytes(bytes(5 << 20))
    (first_mount / "acknowledged").mkdir()
    return first_mount, second_mount


def test_a_lost_primary_is_replaced(three: tuple[Site, Site, Site]) -> None:
    """The new primary has every acknowledged change, and the old one follows it after a restart."""
    first, second, _ = three
    first_mount, second_mount = _mounts(first, second)
    assert second.refusal("region promote") == "region-refused"
    wait_until_same(first_mount, second_mount)
    first.unmount()  # a mount would restart its daemon immediately
    first.kill()
    wait_until(lambda: _primary(second)[0] == "two", "another region has taken over", _FAILOVER_TIMEOUT_S)
    assert (second_mount / "acknowledged").is_dir()
    (second_mount / "new").mkdir()
    first.serve()
    wait_until_same(second_mount, first.mount(), 60)
    assert _primary(first) == _primary(second)
