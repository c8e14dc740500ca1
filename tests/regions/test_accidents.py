"""Two regions lose nothing after a restart or a wrong clock."""

import time

import pytest

from dwd.model.units import NS_PER_S
from tests.cluster.simulated import start
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import settle, start_regions

pytestmark = pytest.mark.long

_DAY_NS = 86_400 * NS_PER_S


@simulated
def test_a_promotion_just_after_a_restart_of_the_primary_leaves_nothing_behind():
    primary, secondary = start_regions("east", "west")
    secondary.nodes[0].stop()
    primary.mount.write_file("/last", b"only at the primary")
    primary.mount.unmount()
    primary.nodes[0].stop()
    start(*secondary.nodes)
    with pytest.raises(CommandFailed, match="region-refused"):
        secondary.dwd("region promote", "--planned")
    start(*primary.nodes)
    assert secondary.dwd("region promote")["warning"] == ""
    assert secondary.mount.read_file("/last") == b"only at the primary"


@simulated
def test_regions_recover_once_a_clock_is_corrected():
    regions = primary, secondary = start_regions("east", "west")
    primary.dwd("geo mode", "/", "active-active")
    settle(*regions)
    secondary.nodes[0].host.wall_offset_ns = 10 * _DAY_NS
    secondary.mount.mkdir("/during")
    wait_until(lambda: "ahead" in primary.row_of(secondary)["problem"], "the change is refused")
    secondary.nodes[0].host.wall_offset_ns = 0
    wait_until(lambda: primary.mount.exists("/during"), "replication resumes")
    for region in regions:
        region.mount.mkdir(f"/{region}")
    settle(*regions)
    assert primary.mount.listdir("/") == secondary.mount.listdir("/") == ["during", "east", "west"]
    for inode in (primary.run(primary.state.inode, primary.find(f"/{region}")) for region in regions):
        assert abs(inode.mtime - time.time_ns()) < _DAY_NS
