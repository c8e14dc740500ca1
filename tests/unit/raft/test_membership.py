"""Online membership changes: every rule of docs/adr/0005-membership.md, tested on complete nodes."""

import pytest

from dwd.model.errors import NotLeader, Overloaded
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import InvariantViolated
from dwd.raft.configuration import Configuration, IndexedConfiguration, MemberChange, encode_configuration
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.membership import Membership
from dwd.raft.node import Role
from dwd.raft.record import Recovery
from dwd.raft.types import NOBODY, Append, Entry, EntryKind, Heartbeat, TimeoutNow, VoteRequest
from tests.unit.raft.cluster import Cluster
from tests.unit.raft.membership_changes import LEARNER, REMOVE, VOTER, WITNESS, change, cluster_with_leader


def test_a_single_node_grows_to_three_and_keeps_its_state() -> None:
    """New nodes start as learners, are promoted together, and receive the whole state."""
    cluster = cluster_with_leader(1)
    cluster[1].propose([b"a", b"b"])
    cluster.settle()
    for number in (2, 3):
        cluster.join(number)
    change(cluster, (LEARNER, 2), (LEARNER, 3))
    cluster.settle()
    assert cluster.states() == [(b"a", b"b")] * 3
    change(cluster, (VOTER, 2), (VOTER, 3))
    cluster.settle()
    assert [m.node.configuration for m in cluster.members.values()] == [
        Configuration((NodeId(1), NodeId(2), NodeId(3)))
    ] * 3
    cluster.isolate(1)
    cluster.elect(2).propose([b"c"])
    cluster.settle()
    assert cluster.members[3].state == (b"a", b"b", b"c")


def test_a_single_node_syncs_before_it_replicates_to_a_new_member() -> None:
    """Entries committed without a sync reach stable storage before any other node receives them."""
    cluster = cluster_with_leader(1)
    cluster.join(2)
    cluster[1].propose([b"a"])
    cluster.turn(1)
    change(cluster, (LEARNER, 2))
    cluster[1].propose([b"b"])
    cluster[1].tick()
    first = cluster[1].ready()
    assert first is not None
    assert (first.must_sync, first.messages) == (True, [])
    cluster[1].advance(first)
    second = cluster[1].ready()
    assert second is not None
    assert any(isinstance(message, Append) for message in second.messages)


def test_a_new_configuration_takes_effect_when_it_is_appended() -> None:
    """A joint configuration commits only with both majorities."""
    cluster = cluster_with_leader(3)
    for number in (4, 5):
        cluster.join(number)
    cluster.isolate(4, 5)
    index = change(cluster, (VOTER, 4), (VOTER, 5), (REMOVE, 2), (REMOVE, 3))
    cluster.settle()
    assert cluster[1].configuration.is_joint
    assert cluster[1].log.committed < index  # nodes 1, 2 and 3 have it, which is not a majority of 1, 4 and 5
    cluster.heal()
    cluster.tick()
    assert cluster[1].configuration == Configuration((NodeId(1), NodeId(4), NodeId(5)))
    assert cluster[1].log.committed == cluster[1].log.last_index


def test_the_last_member_syncs_the_entry_that_removed_the_others() -> None:
    """Without that entry it would restart as one of two, and what it commits alone from now on would be invalid."""
    cluster = cluster_with_leader(2)
    change(cluster, (REMOVE, 2))
    cluster.turn(1)
    cluster.deliver()
    cluster.turn(2)
    cluster.deliver()
    assert cluster[1].configuration == Configuration((NodeId(1),))
    ready = cluster[1].ready()
    assert ready is not None
    assert (ready.entries[-1].kind, ready.must_sync) == (EntryKind.CONFIGURATION, True)
    cluster.members[1].perform(ready)
    cluster[1].propose([b"a"])
    assert [later.must_sync for later in cluster.turn(1) if later.entries] == [False]


def test_committing_an_earlier_entry_does_not_end_a_joint_configuration() -> None:
    """It ends only when its own entry is committed."""
    cluster = cluster_with_leader(3)
    cluster[1].propose([b"a"])
    cluster.turn(1)
    change(cluster, (REMOVE, 3))
    cluster.deliver(lambda m: m.to == 2)
    cluster.turn(2)
    cluster.deliver()
    assert (cluster[1].log.committed, cluster[1].log.last_index) == (2, 3)
    assert cluster[1].configuration.is_joint


def test_only_one_change_may_be_in_progress() -> None:
    """No change may follow an uncommitted change or a joint configuration."""
    cluster = cluster_with_leader(3)
    cluster.join(4)
    cluster.isolate(1)
    change(cluster, (LEARNER, 4))
    with pytest.raises(Overloaded, match="in progress"):
        change(cluster, (REMOVE, 3))


def test_a_new_leader_refuses_changes_until_it_commits_in_its_term() -> None:
    """Until then it cannot know what is committed, so two changes could overlap."""
    cluster = cluster_with_leader(3)
    cluster.isolate(1)
    cluster[2].step(TimeoutNow(NodeId(1), NodeId(2), cluster[2].term, gives_up_lease=False))
    cluster.turn(2)
    cluster.deliver(lambda m: isinstance(m, VoteRequest))
    cluster.turn(3)
    cluster.deliver()
    assert cluster[2].role is Role.LEADER
    with pytest.raises(Overloaded, match="new"):
        cluster[2].propose_change([MemberChange(REMOVE, NodeId(3))])
    cluster.settle()
    cluster[2].propose_change([MemberChange(REMOVE, NodeId(3))])


def test_a_new_leader_ends_a_joint_configuration_only_after_committing() -> None:
    """Both the joint configuration and an entry of the leader's own term must be committed first."""
    cluster = cluster_with_leader(3)
    cluster.join(4)
    change(cluster, (VOTER, 4), (REMOVE, 3))
    cluster.turn(1)
    cluster.deliver(lambda m: m.to == 2)  # node 2 has the joint configuration, uncommitted
    cluster.network.clear()
    cluster.isolate(1)
    cluster.turn(2)
    cluster.network.clear()
    for _ in range(2 * ELECTION_TICKS):
        cluster[2].tick()
        cluster[3].tick()
        cluster.turn(2)
        cluster.deliver(lambda m: m.to == 2 or isinstance(m, VoteRequest))
        for number in (3, 4):
            cluster.turn(number)
        if cluster[2].role is Role.LEADER:
            break
    assert (cluster[2].role, cluster[2].configuration.is_joint) == (Role.LEADER, True)
    cluster.turn(2)
    kinds = [entry.kind for entry in cluster[2].log.slice(1, cluster[2].log.last_index, 1 << 20)]
    assert kinds[-2:] == [EntryKind.CONFIGURATION, EntryKind.NO_OP]
    cluster.settle()
    cluster.tick()
    assert cluster[2].configuration == Configuration((NodeId(1), NodeId(2), NodeId(4)))


def test_a_truncated_configuration_is_rolled_back() -> None:
    """The follower returns to the previous configuration, even if it restarted in between."""
    cluster = cluster_with_leader(3)
    cluster.join(4)
    cluster.isolate(1, 2)
    change(cluster, (REMOVE, 3))
    cluster.turn(1)
    cluster.deliver()
    cluster.turn(2)
    assert cluster[2].configuration.is_joint
    cluster.members[2].restart()
    assert cluster[2].configuration.is_joint
    old = cluster[2].log.committed
    term = cluster[2].log.term(old)
    assert term is not None
    new = Entry(Term(9), LogIndex(old + 1), EntryKind.NO_OP, b"")
    cluster[2].step(Append(NodeId(3), NodeId(2), Term(9), old, term, (new,), old))
    assert cluster[2].configuration == Configuration((NodeId(1), NodeId(2), NodeId(3)))
    cluster.turn(2)
    cluster.members[2].restart()
    assert cluster[2].configuration == Configuration((NodeId(1), NodeId(2), NodeId(3)))


def test_the_configuration_survives_wal_truncation() -> None:
    """Every record stores the configuration in effect before it, so any suffix of the WAL is enough."""
    cluster = cluster_with_leader(3)
    cluster.join(4)
    change(cluster, (VOTER, 4))
    cluster.settle()
    for number in range(3):
        cluster[1].propose([b"%d" % number])
        cluster.settle()
    member = cluster.members[4]
    member.wal = member.wal[-1:]
    member.restart()
    assert member.node.configuration == Configuration((NodeId(1), NodeId(2), NodeId(3), NodeId(4)))


def test_every_wal_suffix_recovers_the_same_configurations() -> None:
    """Wherever the WAL starts after its prefix is dropped, a restart finds the membership at every entry."""
    cluster = cluster_with_leader(3)
    cluster.join(4)
    for changes in ([(LEARNER, 4)], [(VOTER, 4), (REMOVE, 2)], [(LEARNER, 3)], [(VOTER, 3)]):
        change(cluster, *changes)
        cluster.settle()
        cluster[1].propose([b"a", b"b"])
        cluster.settle()
    member = cluster.members[4]
    full_wal, expected = (
        list(member.wal),
        {n: member.node.configuration_at(LogIndex(n)) for n in range(1, member.applied + 1)},
    )
    for dropped in range(len(full_wal)):
        member.wal = full_wal[dropped:]
        recovery = Recovery(drop_to=LogIndex(0))
        for sequence, payload in enumerate(member.wal, 1):
            recovery.add(sequence, payload)
        if recovery.base_index > member.applied:
            break  # this record has no entries
        member.restart()
        node = member.node
        for index in range(max(1, node.log.base_index), member.applied + 1):
            assert node.configuration_at(LogIndex(index)) == expected[index], (dropped, index)


def test_a_leader_that_removes_itself_leads_until_the_removal_commits() -> None:
    """It does not count itself toward the quorum. When it steps down, another node takes over immediately."""
    cluster = cluster_with_leader(3)
    change(cluster, (REMOVE, 1))
    cluster.settle()
    assert cluster[1].role is Role.FOLLOWER
    assert cluster.leader.id in (2, 3)
    assert cluster.leader.configuration == Configuration((NodeId(2), NodeId(3)))
    cluster.leader.propose([b"a"])
    cluster.settle()
    cluster.tick(5 * ELECTION_TICKS)
    assert (cluster.members[1].state, cluster.members[3].state) == ((), (b"a",))
    assert cluster.leader.term == 2  # the removed node does not disrupt the group


def test_a_removed_node_campaigns_while_its_removal_is_uncommitted() -> None:
    """Only it has the entry that removes it, so no other node could win."""
    cluster = cluster_with_leader(2)
    change(cluster, (REMOVE, 1))
    cluster.turn(1)
    cluster.deliver()
    cluster.turn(2)
    cluster.deliver()  # node 2 accepted the joint configuration, so node 1 commits and leaves it
    cluster.turn(1)
    assert cluster[1].configuration == Configuration((NodeId(2),))
    cluster.network.clear()
    cluster.members[1].restart()
    cluster.tick(3 * ELECTION_TICKS)
    assert (cluster[2].role, cluster[2].configuration) == (Role.LEADER, Configuration((NodeId(2),)))
    cluster[2].propose([b"a"])
    cluster.settle()
    assert cluster.members[2].state == (b"a",)


def test_leader_that_demotes_itself_becomes_a_learner() -> None:
    """It keeps replicating the log and never campaigns again."""
    cluster = cluster_with_leader(3)
    change(cluster, (LEARNER, 1))
    cluster.settle()
    cluster.leader.propose([b"a"])
    cluster.tick(5 * ELECTION_TICKS)
    assert (cluster[1].role, cluster.members[1].state) == (Role.FOLLOWER, (b"a",))
    assert cluster.leader.configuration.learners == (1,)


def test_a_learner_that_is_unaware_of_its_promotion_grants_its_vote() -> None:
    """The vote may be needed, and the candidate has the newer configuration."""
    cluster = Cluster(1)
    cluster.join(2)
    request = VoteRequest(NodeId(1), NodeId(2), Term(4), False, LogIndex(3), Term(2))
    cluster[2].step(request)
    assert cluster[2].vote == 1


def test_a_node_without_a_configuration_never_campaigns() -> None:
    """A new node waits until a leader contacts it."""
    cluster = Cluster(1)
    cluster.join(2)
    cluster.tick(5 * ELECTION_TICKS, only=2)
    assert (cluster[2].role, cluster[2].term, cluster[2].leader) == (Role.FOLLOWER, 0, NOBODY)


def test_wiped_node_is_replaced_by_a_new_one_in_one_change() -> None:
    """The old id is removed and the new one added, and the group stays available throughout."""
    cluster = cluster_with_leader(3)
    cluster[1].propose([b"a"])
    cluster.settle()
    cluster.isolate(3)
    cluster.join(4)
    change(cluster, (LEARNER, 4))
    cluster.settle()
    change(cluster, (VOTER, 4), (REMOVE, 3))
    cluster[1].propose([b"b"])
    cluster.settle()
    assert cluster.members[4].state == (b"a", b"b")
    assert cluster[1].configuration == Configuration((NodeId(1), NodeId(2), NodeId(4)))


def test_a_witness_counts_toward_a_majority() -> None:
    """Two full nodes and a witness survive the loss of a full one."""
    cluster = cluster_with_leader(2)
    cluster.join(3, witness=True)
    change(cluster, (WITNESS, 3))
    cluster.settle()
    cluster.isolate(2)
    cluster[1].propose([b"a"])
    cluster.settle()
    assert cluster.states() == [(b"a",), (), (b"a",)]


def test_a_witness_with_the_only_current_log_leads_only_to_transfer() -> None:
    """The other full node lacks committed entries. The witness wins, catches it up, and transfers leadership."""
    cluster = cluster_with_leader(2)
    cluster.join(3, witness=True)
    change(cluster, (WITNESS, 3))
    cluster.settle()
    cluster.isolate(2)
    cluster[1].propose([b"a"])
    cluster.settle()
    cluster.heal()
    cluster.isolate(1)
    for _ in range(6 * ELECTION_TICKS):
        for number in (2, 3):
            cluster[number].tick()
            if cluster[number].role is Role.LEADER and number == 3:
                with pytest.raises(NotLeader, match="witness"):
                    cluster[3].propose([b"x"])
        cluster.settle()
    assert cluster[2].role is Role.LEADER
    assert cluster.members[2].state == (b"a",)


def test_a_follower_accepts_a_leader_outside_its_configuration() -> None:
    """The leader may have joined through entries that the follower has not received yet."""
    cluster = cluster_with_leader(3)
    cluster[2].step(Heartbeat(NodeId(77), NodeId(2), Term(50), LogIndex(0)))
    assert (cluster[2].leader, cluster[2].term) == (77, 50)


def test_membership_keeps_the_configurations_that_can_still_be_queried() -> None:
    """Configurations before the start of the log are dropped, except the one in effect there."""
    first, second, third = (Configuration(tuple(NodeId(n) for n in range(1, size + 1))) for size in (1, 2, 3))
    membership = Membership(NodeId(1), [IndexedConfiguration(LogIndex(0), first)])
    assert membership.alone
    for index, configuration in ((5, second), (9, third)):
        data = encode_configuration(configuration)
        membership.took([Entry(Term(1), LogIndex(index), EntryKind.CONFIGURATION, data)])
    assert [membership.at(LogIndex(index)) for index in (4, 5, 8, 9, 50)] == [first, second, second, third, third]
    assert [indexed.index for indexed in membership.since(LogIndex(8))] == [5, 9]
    membership.compacted(LogIndex(7))
    assert [indexed.index for indexed in membership.since(LogIndex(0))] == [5, 9]
    membership.truncated(LogIndex(9))
    assert (membership.current, membership.others) == (second, (2,))


def test_a_membership_without_a_configuration_violates_an_invariant() -> None:
    """A node that accepts entries must know the membership that precedes them."""
    with pytest.raises(InvariantViolated, match="R15"):
        Membership(NodeId(1), [])
