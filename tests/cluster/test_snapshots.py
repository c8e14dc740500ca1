"""Raft snapshots on real daemons, for a follower that was offline and for nodes that lost their state stores."""

import shutil
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.limits import LOG_TRAILING_ENTRIES
from scripts.benchmarks.create_load import close_creators, create_many, open_creators
from tests.cluster.machines import Cluster, Machine
from tests.cluster.replicas import read_replica, wait_for_quiet
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_ENTRIES: Final = LOG_TRAILING_ENTRIES + 1000  # enough for a snapshot to truncate the start of the log
_WINDOW: Final = 64


def test_lagging_nodes_and_lost_state_stores_recover_from_snapshots(clusters: Callable[[], Cluster]) -> None:
    """A follower installs the leader's snapshot. Then two nodes restore their own, and elect a leader."""
    cluster = clusters()
    first = cluster.machine()
    first.init()
    _configure(first)
    first.serve()
    for _ in range(2):
        joiner = cluster.machine()
        joiner.join(first.token())
        _configure(joiner)
        joiner.launch()
    for joiner in cluster.machines[1:]:
        joiner.wait_until_listening()
    cluster.wait_for_voters(3)
    _, second, lagging = cluster.machines

    lagging.kill()
    _create(first, _ENTRIES + 500)
    wait_until(lambda: _has_snapshot(first) and _has_snapshot(second), "both have a snapshot", 60)
    _create(first, 10)
    lagging.serve()
    wait_until(lambda: "has been restored from the snapshot" in lagging.log, "it has the leader's snapshot", 60)

    for machine in cluster.machines:
        machine.kill()
    for machine in (second, lagging):
        shutil.rmtree(machine.data / "store")
        machine.serve()
        assert "with no data loss" in machine.log
    wait_until(lambda: cluster.leader(second) in {second, lagging}, "one of the two is the leader", 60)
    first.serve()
    assert wait_for_quiet(cluster)
    for machine in cluster.machines:
        machine.kill()
    (replica,) = {read_replica(machine.data) for machine in cluster.machines}
    assert replica.rows > _ENTRIES


def _configure(machine: Machine) -> None:
    (machine.data / "dwd.toml").write_text(f"snapshot_entries = {_ENTRIES}\n")


def _create(machine: Machine, count: int) -> None:
    """Create `count` files, with one log entry each."""
    creators = open_creators(machine.data, 1, alone=False)
    create_many(creators, count, _WINDOW)
    close_creators(creators)


def _has_snapshot(machine: Machine) -> bool:
    return any((machine.data / "snapshots").glob("*.manifest"))
