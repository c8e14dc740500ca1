"""A witness with two full replicas, in a simulated cluster."""

import pytest

from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.raft.types import InstallSnapshot
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until


def _two_replicas_and_a_witness():
    cluster = Cluster(2, policy=SnapshotPolicy(entries=100, trailing=10), hash_entries=64)
    cluster.grow(1, is_witness=True)
    return cluster, *cluster.nodes


def _snapshot_senders(cluster):
    return {message.sender for message in cluster.received if isinstance(message, InstallSnapshot)}


@simulated
def test_entries_that_only_the_witness_has_reach_the_surviving_replica():
    """Even after log compaction and a restart, it wins the election, sends its own snapshot and steps down."""
    cluster, first, second, witness = _two_replicas_and_a_witness()
    second.kill()
    cluster.write(300)
    until(lambda: witness.consensus.snapshots.newest > second.consensus.applied + 100)
    witness.call(witness.consensus.flush)
    for node in (first, witness):
        node.kill()
    cluster.received.clear()
    for node in (second, witness):
        node.start()
    assert cluster.leader() is second
    assert second.consensus.applied > first.consensus.applied
    assert _snapshot_senders(cluster) == {3}
    cluster.write(10)
    cluster.converge()


@pytest.mark.long
@simulated
def test_a_witness_that_was_offline_catches_up_from_a_snapshot():
    """Afterwards it forms a majority with the leader."""
    cluster, first, second, witness = _two_replicas_and_a_witness()
    witness.kill()
    cluster.write(300)
    until(lambda: first.consensus.snapshots.newest > witness.consensus.applied + 100)
    first.call(first.consensus.flush)
    second.kill()
    cluster.received.clear()
    witness.start()
    until(lambda: first.consensus.leads and first.consensus.lag(3) == 0)
    assert _snapshot_senders(cluster) == {1}
    cluster.write(10)
    cluster.converge()


@pytest.mark.long
@simulated
def test_the_witness_breaks_the_tie_between_two_diverged_replicas():
    """Two replicas alone have no majority."""
    cluster, _, second, _ = _two_replicas_and_a_witness()
    cluster.write(64)
    cluster.converge()
    second.state.volume.epoch = 50_000
    cluster.write(128)
    assert "H1" in second.failure()
