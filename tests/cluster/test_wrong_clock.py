"""A wrong clock deletes nothing and locks nobody out."""

import pytest

from tests.cluster.own_clock import set_clock
from tests.harness.shifted_clock import ShiftedClock
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.mount]

YEARS_NS = 3 * 365 * 86_400 * 10**9


def _trash(machine):
    return {entry["path"][1:] for entry in machine.request("trash ls")["entries"]}


def _snapshots(machine):
    return {snapshot["name"] for snapshot in machine.request("snapshot ls")["snapshots"]}


def _keep(machine, name, period):
    """Create a snapshot and a removed file that expire after a period."""
    machine.request("trash set", "--days", period)
    durably(machine.path / name)
    (machine.path / name).unlink()
    machine.request("snapshot create", name, "--expire", period)


def _wait_for_expiry(machine, name):
    wait_until(lambda: name not in _trash(machine) | _snapshots(machine), f"{name} has expired")


def test_only_measured_time_expires_the_trash_and_snapshots(clusters):
    cluster = clusters()
    cluster.own_clocks = True
    cluster.begin(1)
    (machine,) = cluster.machines
    machine.mount("-o", "noautostart")
    machine.request("user add", "backup", "--uid", "4001", "--expires", "30d")
    _keep(machine, "present", "7d")
    set_clock(machine.clock, -YEARS_NS)
    assert "DWFS_CLOCK_JUMPED" in machine.health_codes()
    _keep(machine, "past", "7d")
    set_clock(machine.clock, 0)
    assert "DWFS_CLOCK_JUMPED" not in machine.health_codes()

    machine.stop()
    set_clock(machine.clock, YEARS_NS)
    machine.serve()
    wait_until(lambda: "DWFS_CLOCK_JUMPED" in machine.health_codes(), "the jump across the restart is reported")
    machine.request("user credential add", "backup")
    _keep(machine, "future", "3s")
    set_clock(machine.clock, 0)
    _wait_for_expiry(machine, "future")
    assert _trash(machine) == _snapshots(machine) == {"present", "past"}
    assert [row["state"] for row in machine.request("user credential ls", "backup")["credentials"]] == ["valid"] * 2
    assert "DWFS_CLOCK_JUMPED" not in machine.health_codes()


@pytest.mark.long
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
