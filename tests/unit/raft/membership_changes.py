"""Proposing membership changes in a test cluster."""

from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import ChangeKind, MemberChange
from tests.unit.raft.cluster import Cluster

VOTER, LEARNER, WITNESS, REMOVE = ChangeKind


def change(cluster: Cluster, *changes: tuple[ChangeKind, int]) -> LogIndex:
    """Propose a membership change on the leader."""
    return cluster.leader.propose_change([MemberChange(kind, NodeId(node)) for kind, node in changes])


def cluster_with_leader(size: int) -> Cluster:
    """Return a cluster whose leader is node 1."""
    cluster = Cluster(size)
    cluster.elect(1)
    return cluster
