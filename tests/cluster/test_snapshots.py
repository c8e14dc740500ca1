"""Snapshots of real daemons: for a follower that was away, and for nodes whose state stores are lost."""

import shutil
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.limits import LOG_TRAILING_ENTRIES
from scripts.create_load import close_creators, create_many, open_creators
from tests.cluster.machines import Cluster, Machine
from tests.cluster.replicas import read_replica, wait_for_quiet
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_ENTRIES: Final = LOG_TRAILING_ENTRIES + 1000  # a snapshot of so many leaves the log without what a new cluster has
_WINDOW: Final = 64


def test_who_was_away_or_lost_its_state_goes_on_from_a_snapshot(clusters: Callable[[], Cluster]) -> None:
    """The first from the leader's; then two of three from their own, which elect a leader without the third."""
    cluster = clusters()
    first = cluster.machine()
    first.init()
    _configure(first)
    first.serve()
    for _ in range(2):
        made = cluster.machine()
        made.join(first.token())
        _configure(made)
        made.launch()
    for made in cluster.machines[1:]:
        made.wait_until_there()
    cluster.wait_for_voters(3)
    _, second, away = cluster.machines

    away.kill()
    _create(first, _ENTRIES + 500)
    wait_until(lambda: _has_snapshot(first) and _has_snapshot(second), "both have a snapshot", 60)
    _create(first, 10)
    away.serve()
    wait_until(lambda: "has been restored from the snapshot" in away.log, "it has the leader's snapshot", 60)

    for machine in cluster.machines:
        machine.kill()
    for machine in (second, away):
        shutil.rmtree(machine.data / "store")
        machine.serve()
        assert "with no data loss" in machine.log
    wait_until(lambda: cluster.leader(second) in {second, away}, "one of the two leads", 60)
    first.serve()
    assert wait_for_quiet(cluster)
    for machine in cluster.machines:
        machine.kill()
    (replica,) = {read_replica(machine.data) for machine in cluster.machines}
    assert replica.rows > _ENTRIES


def _configure(machine: Machine) -> None:
    (machine.data / "dwd.toml").write_text(f"snapshot_entries = {_ENTRIES}\n")


def _create(machine: Machine, count: int) -> None:
    """So many files, each with an entry of the log."""
    creators = open_creators(machine.data, 1, alone=False)
    create_many(creators, count, _WINDOW)
    close_creators(creators)


def _has_snapshot(machine: Machine) -> bool:
    return any((machine.data / "snapshots").glob("*.manifest"))
