"""A home that is lost, or that nobody reaches, and another region that takes its place by itself: real daemons."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

_TAKEN_OVER_S: Final = 90  # some twelve seconds, when the processors are free


@pytest.fixture
def three(sites: Callable[[str], Site]) -> tuple[Site, Site, Site]:
    """Two regions with data and a witness, which decide who is the home; the first is it."""
    one, two, witness = sites("one"), sites("two"), sites("witness")
    two.enter(one)
    assert one.refusal("geo failover", "/", "on") == "region-refused"  # among two, and at level local
    witness.enter(one, "--witness")
    one.ask("geo level", "/", "quorum")
    assert one.ask("geo failover", "/", "on")["realm"]["fails_over"]
    assert one.refusal("geo level", "/", "local") == "region-refused"
    wait_until(lambda: _home(two) == ("one", 1), "the others have heard of it", 30)
    return one, two, witness


def _home(site: Site) -> tuple[str, int]:
    (realm,) = site.ask("geo ls")["realms"]
    return realm["home"], realm["epoch"]


def _mounts(one: Site, two: Site) -> tuple[Path, Path]:
    here, there = one.mount(), two.mount()
    (here / "large").write_bytes(bytes(5 << 20))
    (here / "acknowledged").mkdir()
    return here, there


def test_a_lost_home_is_replaced(three: tuple[Site, Site, Site]) -> None:
    """All that was acknowledged is in the new one, and the old one follows it when it is back."""
    one, two, _ = three
    here, there = _mounts(one, two)
    assert two.refusal("region promote") == "region-refused"
    wait_until_same(here, there)
    one.unmount()  # a mount would bring its daemon back at once
    one.kill()
    wait_until(lambda: _home(two)[0] == "two", "another region has taken over", _TAKEN_OVER_S)
    assert (there / "acknowledged").is_dir()
    (there / "new").mkdir()
    one.serve()
    wait_until_same(there, one.mount(), 60)
    assert _home(one) == _home(two)


@pytest.mark.long
def test_a_home_that_nobody_reaches_acknowledges_nothing(three: tuple[Site, Site, Site]) -> None:
    """Though it reaches the others itself: what is changed in it does not come to them."""
    one, two, _ = three
    here, there = _mounts(one, two)
    wait_until_same(here, there)
    one.wire.sever()
    with pytest.raises(OSError, match=r"Input/output|Read-only"):
        (here / "never").mkdir()
    wait_until(lambda: _home(two)[0] == "two", "another region has taken over", _TAKEN_OVER_S)
    (there / "new").mkdir()
    one.wire.mend()
    wait_until_same(there, here, 60)
    assert not (there / "never").exists()
