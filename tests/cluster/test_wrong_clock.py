"""A wrong clock deletes nothing and locks nobody out."""

import pytest

from tests.cluster.simulated import (
    health_codes,
    mount_on,
    start,
    start_cluster,
)
from tests.harness.shifted_clock import ShiftedClock
from tests.mount.volume import durably, wait_until
from tests.system_simulation import nodes
from tests.system_simulation.scripted import simulated

YEARS_NS = 3 * 365 * 86_400 * 10**9


def _kept(node) -> tuple[set[str], set[str]]:
    """Return the names in the trash, and those of the snapshots."""
    trash, snapshots = node.dwd("trash ls")["entries"], node.dwd("snapshot ls")["snapshots"]
    return {entry["path"][1:] for entry in trash}, {snapshot["name"] for snapshot in snapshots}


def _keep(mount, name, period):
    """Create a snapshot and a removed file that expire after a period."""
    mount.node.dwd("trash set", "--days", period)
    mount.write_file(name, b"data")
    mount.unlink(name)
    mount.node.dwd("snapshot create", name, "--expire", period)


@simulated
def test_only_measured_time_expires_the_trash_and_snapshots():
    (node,) = start_cluster(1)
    mount = mount_on(node)
    node.dwd("user add", "backup", "--uid", "4001", "--expires", "30d")
    _keep(mount, "present", "7d")
    node.host.wall_offset_ns = -YEARS_NS
    assert "DWFS_CLOCK_JUMPED" in health_codes(node)
    _keep(mount, "past", "7d")
    node.host.wall_offset_ns = 0
    assert "DWFS_CLOCK_JUMPED" not in health_codes(node)

    node.stop()
    node.host.wall_offset_ns = YEARS_NS
    start(node)
    nodes.wait_until(lambda: "DWFS_CLOCK_JUMPED" in health_codes(node), "the jump across the restart is reported")
    node.dwd("user credential add", "backup")
    _keep(mount, "future", "3s")
    node.host.wall_offset_ns = 0
    nodes.wait_until(lambda: _kept(node) == ({"present", "past"},) * 2, "only the last have expired")
    assert [row["state"] for row in node.dwd("user credential ls", "backup")["credentials"]] == ["valid"] * 2
    assert "DWFS_CLOCK_JUMPED" not in health_codes(node)


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.slow
@pytest.mark.real_exec
def test_a_cluster_that_was_created_in_the_future_works_once_the_clock_is_right(clusters, monkeypatch):
    cluster = clusters()
    clock = ShiftedClock(cluster.root / "clock", "+3y")
    with monkeypatch.context() as shifted:
        for name, value in clock.environment.items():
            shifted.setenv(name, value)
        cluster.begin(2)
    first, second = cluster.machines
    second.stop()
    clock.shift("+0")
    second.serve()
    wait_until(lambda: all(node["connected"] for node in cluster.members()), "the nodes have reconnected")
    durably(second.mount("-o", "noautostart") / "file")
    assert "DWFS_CLOCK_JUMPED" in first.health_codes()
