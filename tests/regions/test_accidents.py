"""Two real regions lose nothing after a restart or a wrong clock."""

import time

import pytest

from dwd.model.units import NS_PER_S
from tests.cluster.own_clock import set_clock
from tests.mount.volume import durably, wait_until
from tests.regions.features import enable_active_active
from tests.regions.sites import Site, wait_until_same

_DAY_S = 86_400


@pytest.mark.long
def test_a_promotion_just_after_a_restart_of_the_primary_leaves_nothing_behind(two: tuple[Site, Site]) -> None:
    primary, secondary = two
    wait_until(lambda: "full resync from region 1 is complete" in secondary.log, "the first resync is complete", 60)
    secondary.stop()
    durably(primary.mount() / "last", b"only at the primary")
    primary.unmount()
    primary.stop()
    secondary.serve()
    assert secondary.refusal("region promote", "--planned") == "region-refused"
    primary.serve()
    assert secondary.request("region promote")["warning"] == ""
    assert (secondary.mount() / "last").read_bytes() == b"only at the primary"


@pytest.mark.long
def test_regions_recover_once_a_clock_is_corrected(two: tuple[Site, Site]) -> None:
    primary, secondary = two
    secondary.stop()
    secondary.clock = secondary.root / "clock"
    set_clock(secondary.clock, 0)
    secondary.serve()
    wait_until(lambda: secondary.rows()["home"].state == "active", "the first resync is complete", 60)
    enable_active_active(two)
    mounts = primary.mount(), secondary.mount()
    set_clock(secondary.clock, 10 * _DAY_S * NS_PER_S)
    (mounts[1] / "during").mkdir()
    wait_until(lambda: "ahead" in primary.rows()["away"].problem, "the change is refused", 60)
    set_clock(secondary.clock, 0)
    wait_until((mounts[0] / "during").exists, "replication resumes", 120)
    for site in two:
        (site.path / site.name).mkdir()
    wait_until_same(*mounts, 60)
    assert all(abs((mounts[0] / site.name).stat().st_mtime - time.time()) < _DAY_S for site in two)
