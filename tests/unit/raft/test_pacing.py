"""The slower pace of idle learners."""

from dwd.raft.pacing import BATCH_ENTRIES, HEARTBEAT_TICKS
from tests.unit.raft.membership_changes import LEARNER, VOTER, change, cluster_with_leader


def with_paced_learner():
    cluster = cluster_with_leader(3)
    cluster.join(4)
    change(cluster, (LEARNER, 4))
    cluster.settle()
    cluster[1].pace({3, 4})
    return cluster


def commit(cluster, count=1, awaited_by=()):
    index = cluster[1].propose([b"a"] * count, awaited_by)
    cluster.settle()
    return index


def test_a_learner_gets_entries_in_batches_or_with_its_heartbeat_and_a_voter_at_once():
    cluster = with_paced_learner()
    index = commit(cluster)
    assert (cluster[3].log.last_index, cluster[4].log.last_index) == (index, index - 1)
    for _ in range(HEARTBEAT_TICKS):
        cluster[1].tick()
        cluster.settle()
    assert cluster[4].log.applied == index
    assert commit(cluster, BATCH_ENTRIES + 1) == cluster[4].log.last_index


def test_a_learner_does_not_wait_for_its_own_change_its_read_or_its_promotion():
    cluster = with_paced_learner()
    assert commit(cluster, awaited_by=(4,)) == cluster[4].log.applied
    index = commit(cluster)
    cluster[4].read_index()
    cluster.settle()
    assert cluster[4].log.applied == index
    change(cluster, (VOTER, 4))
    cluster.settle()
    assert commit(cluster) == cluster[4].log.last_index
