"""The rules of one node: a single-node group through the real interface, then elections and replication."""

import pytest

from dwd.model.errors import CorruptWal, NotLeader, Overloaded
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import InvariantViolated
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.leader import UNAPPLIED_BYTES_MAX
from dwd.raft.node import WRITE_BYTES_MAX, Role
from dwd.raft.replication import APPEND_BYTES_MAX
from dwd.raft.types import (
    NOBODY,
    Append,
    AppendReply,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    VoteReply,
    VoteRequest,
)
from tests.unit.raft.shell import ME, THEY, YOU, Shell, append, entry, only


def leader_of_three() -> Shell:
    """Return a node that has just won term 1, before any follower has replied to an append."""
    shell = Shell(ME, YOU, THEY)
    shell.tick(ELECTION_TICKS)
    shell.step(VoteReply(YOU, ME, Term(1), pre=True, granted=True))
    shell.step(VoteReply(YOU, ME, Term(1), pre=False, granted=True))
    assert shell.node.role is Role.LEADER
    return shell


def test_a_single_node_becomes_leader_on_the_first_tick() -> None:
    """There are no votes to wait for. The new term is synced."""
    shell = Shell()
    with pytest.raises(NotLeader):
        shell.node.propose([b"early"])
    shell.tick()
    assert (shell.node.role, shell.node.term, shell.node.leader, shell.syncs) == (Role.LEADER, 1, ME, 1)
    assert [entry.kind for entry in shell.applied] == [EntryKind.NO_OP]


def test_a_single_node_commits_written_entries_without_a_sync() -> None:
    """A batch is written as one record and applied once, in order."""
    shell = Shell()
    shell.tick()
    assert shell.node.propose([b"a", b"b", b"c"]) == 4
    assert shell.turn() == []
    assert shell.commands() == [b"a", b"b", b"c"]
    assert (len(shell.wal), shell.syncs) == (2, 1)
    assert shell.node.ready() is None


def test_nothing_is_committed_before_it_is_written() -> None:
    """Entries are committed only after the I/O layer reports that it wrote them."""
    shell = Shell()
    shell.tick()
    shell.node.propose([b"a"])
    ready = shell.node.ready()
    assert ready is not None
    assert ([e.data for e in ready.entries], ready.committed) == ([b"a"], [])
    shell.node.propose([b"b"])
    shell.node.advance(ready)
    after = shell.node.ready()
    assert after is not None
    assert ([e.data for e in after.entries], [e.data for e in after.committed]) == ([b"b"], [b"a"])


def test_a_restart_applies_only_the_entries_that_the_store_lacks() -> None:
    """The whole log is recovered, and the term increases."""
    shell = Shell()
    shell.tick()
    shell.node.propose([b"a", b"b"])
    shell.turn()
    restarted = Shell(wal=shell.wal, applied=2)
    restarted.tick()
    assert restarted.commands() == [b"b"]
    assert restarted.node.term == 2
    assert restarted.node.propose([b"c"]) == 5


def test_a_node_restarts_from_a_wal_whose_prefix_was_dropped() -> None:
    """Old records may be dropped once the state store is durable."""
    shell = Shell()
    shell.tick()
    for data in (b"a", b"b", b"c"):
        shell.node.propose([data])
        shell.turn()
    restarted = Shell(wal=shell.wal[2:], applied=3)
    restarted.tick()
    assert restarted.commands() == [b"c"]
    assert restarted.node.propose([b"d"]) == 6


@pytest.mark.parametrize(("first", "last", "applied"), [(0, 1, 2), (2, 3, 1)])
def test_a_gap_between_the_store_and_the_log_is_refused(first: int, last: int, applied: int) -> None:
    """A store ahead of its log, or a log that starts after its store, means that data was lost."""
    shell = Shell()
    shell.tick()
    for data in (b"a", b"b"):
        shell.node.propose([data])
        shell.turn()
    with pytest.raises(CorruptWal, match="state store"):
        Shell(wal=shell.wal[first:last], applied=applied)


def test_compaction_keeps_the_log_usable() -> None:
    """Only applied entries may be dropped from memory."""
    shell = Shell()
    shell.tick()
    shell.node.propose([b"a", b"b"])
    shell.turn()
    shell.node.compact(LogIndex(3))
    assert (shell.node.log.base_index, shell.node.propose([b"c"])) == (3, 4)
    shell.turn()
    assert shell.commands() == [b"a", b"b", b"c"]
    with pytest.raises(InvariantViolated, match="R6"):
        shell.node.compact(LogIndex(5))


def test_large_batches_are_written_and_applied_in_bounded_parts() -> None:
    """A Ready never holds more than fits in a WAL record."""
    shell = Shell()
    shell.tick()
    shell.node.propose([bytes(APPEND_BYTES_MAX)] * 6)
    ready = shell.node.ready()
    assert ready is not None
    assert 0 < sum(len(e.data) for e in ready.entries) <= WRITE_BYTES_MAX
    shell.node.advance(ready)
    shell.turn()
    assert len(shell.commands()) == 6


def test_proposals_are_refused_while_too_much_is_unapplied() -> None:
    """They are accepted again once the backlog is applied."""
    shell = Shell()
    shell.tick()
    batch = [bytes(APPEND_BYTES_MAX)] * (UNAPPLIED_BYTES_MAX // APPEND_BYTES_MAX)
    shell.node.propose(batch)
    with pytest.raises(Overloaded):
        shell.node.propose([b"one more"])
    shell.turn()
    shell.node.propose([b"one more"])


def test_only_one_ready_may_be_outstanding() -> None:
    """A second Ready before advance() would be written out of order."""
    shell = Shell()
    shell.node.tick()
    ready = shell.node.ready()
    with pytest.raises(InvariantViolated, match="R11"):
        shell.node.ready()
    assert ready is not None
    shell.node.advance(ready)
    with pytest.raises(InvariantViolated, match="R11"):
        shell.node.advance(ready)


def test_with_several_voters_entries_and_votes_are_synced() -> None:
    """Other nodes rely on them, so they are synced before the reply is sent."""
    shell = Shell(ME, YOU, THEY)
    shell.node.step(VoteRequest(YOU, ME, Term(1), False, LogIndex(0), Term(0)))
    ready = shell.node.ready()
    assert ready is not None
    assert (ready.hard_state, ready.must_sync) == (HardState(Term(1), YOU, LogIndex(0)), True)
    shell.node.advance(ready)
    shell.node.step(append(1, (0, 0), entry(1, 1)))
    ready = shell.node.ready()
    assert ready is not None
    assert ready.must_sync


def test_a_pre_vote_does_not_change_the_term() -> None:
    """A node that cannot win does not disrupt the group."""
    shell = Shell(ME, YOU, THEY)
    sent = shell.tick(ELECTION_TICKS * 5)
    assert all(isinstance(m, VoteRequest) and m.pre and m.term == 1 for m in sent)
    assert (shell.node.term, shell.node.role, shell.wal) == (0, Role.PRE_CANDIDATE, [])


def test_a_node_votes_once_per_term_even_after_a_restart() -> None:
    """The vote is in the WAL before the reply is sent."""
    shell = Shell(ME, YOU, THEY)
    assert only(VoteReply, shell.step(VoteRequest(YOU, ME, Term(1), False, LogIndex(0), Term(0))))[0].granted
    restarted = Shell(ME, YOU, THEY, wal=shell.wal)
    assert not only(VoteReply, restarted.step(VoteRequest(THEY, ME, Term(1), False, LogIndex(0), Term(0))))[0].granted
    assert only(VoteReply, restarted.step(VoteRequest(YOU, ME, Term(1), False, LogIndex(0), Term(0))))[0].granted


def test_no_vote_is_granted_to_a_candidate_with_an_older_log() -> None:
    """A node that lacks possibly committed entries must not become the leader."""
    shell = Shell(ME, YOU, THEY)
    shell.step(append(2, (0, 0), entry(1, 1), entry(2, 2)))
    shell.tick(ELECTION_TICKS)
    for last_index, last_term, granted in ((5, 1, False), (1, 2, False), (2, 2, True)):
        request = VoteRequest(THEY, ME, Term(9), True, LogIndex(last_index), Term(last_term))
        assert only(VoteReply, shell.step(request))[0].granted is granted


def test_no_vote_is_granted_while_the_leader_is_healthy() -> None:
    """A node that returns with a high term does not depose a leader that the others still hear from."""
    shell = Shell(ME, YOU, THEY)
    shell.step(Heartbeat(YOU, ME, Term(1), LogIndex(0)))
    for pre in (True, False):
        assert shell.step(VoteRequest(THEY, ME, Term(7), pre, LogIndex(9), Term(6))) == []
    assert (shell.node.term, shell.node.leader) == (1, YOU)


def test_a_message_from_an_older_term_gets_a_reply_with_the_current_term() -> None:
    """Otherwise a stale leader or candidate would stay stuck on its lease or in pre-votes."""
    shell = Shell(ME, YOU, THEY)
    shell.step(Heartbeat(YOU, ME, Term(5), LogIndex(0)))
    for message in (
        Heartbeat(THEY, ME, Term(3), LogIndex(0)),
        append(3, (0, 0)),
        VoteRequest(THEY, ME, Term(3), True, LogIndex(0), Term(0)),
    ):
        replies = shell.step(message)
        assert [reply.term for reply in replies] == [5]


def test_a_leader_without_a_quorum_steps_down() -> None:
    """It does so within two election timeouts. A leader that gets replies from a quorum stays."""
    shell = leader_of_three()
    for _ in range(ELECTION_TICKS * 3):
        shell.tick()
        shell.step(HeartbeatReply(YOU, ME, Term(1)))
    assert shell.node.role is Role.LEADER
    shell.tick(2 * ELECTION_TICKS)
    assert (shell.node.role is Role.LEADER, shell.node.leader) == (False, NOBODY)


def test_a_new_leader_commits_earlier_entries_without_a_proposal() -> None:
    """An entry of an older term commits only with one of the leader's own, so the leader appends a no-op at once."""
    shell = Shell(ME, YOU, THEY)
    shell.step(append(1, (0, 0), entry(1, 1)))
    shell.tick(ELECTION_TICKS)
    shell.step(VoteReply(THEY, ME, Term(2), pre=True, granted=True))
    sent = shell.step(VoteReply(THEY, ME, Term(2), pre=False, granted=True))
    assert [e.kind for e in only(Append, sent)[0].entries] == [EntryKind.NO_OP]
    shell.step(AppendReply(THEY, ME, Term(2), True, LogIndex(1), LogIndex(0), Term(0)))
    assert shell.node.log.committed == 0  # figure 8 of the Raft paper: a quorum has it, but it may still be replaced
    shell.step(AppendReply(THEY, ME, Term(2), True, LogIndex(2), LogIndex(0), Term(0)))
    assert shell.node.log.committed == 2


def test_the_leader_counts_its_own_entry_only_once_it_is_written() -> None:
    """One follower's reply alone is not a majority of three."""
    shell = leader_of_three()
    shell.step(AppendReply(YOU, ME, Term(1), True, LogIndex(1), LogIndex(0), Term(0)))
    shell.node.propose([b"a"])
    shell.node.step(AppendReply(YOU, ME, Term(1), True, LogIndex(2), LogIndex(0), Term(0)))
    assert shell.node.log.committed == 1
    shell.turn()
    assert shell.node.log.committed == 2


def test_a_follower_commits_only_entries_known_to_match_the_leader() -> None:
    """Entries after those that the message verifies may differ from the leader's, whatever its commit index."""
    shell = Shell(ME, YOU, THEY)
    shell.step(append(1, (0, 0), entry(1, 1), entry(1, 2), entry(1, 3)))
    shell.step(append(2, (0, 0), entry(1, 1), commit=3))
    assert shell.node.log.committed == 1


def test_conflicting_entries_are_also_replaced_on_disk() -> None:
    """A new leader's entries replace uncommitted ones; a restart sees the new ones only."""
    shell = Shell(ME, YOU, THEY)
    shell.step(append(1, (0, 0), entry(1, 1), entry(1, 2, b"old"), entry(1, 3, b"old")))
    shell.step(append(2, (1, 1), entry(2, 2, b"new"), commit=2))
    restarted = Shell(ME, YOU, THEY, wal=shell.wal)
    assert (restarted.node.log.last_index, restarted.node.log.term(LogIndex(2))) == (2, 2)


def test_committed_entry_is_never_replaced() -> None:
    """Only a faulty node would request that, so the receiver halts."""
    shell = Shell(ME, YOU, THEY)
    shell.step(append(1, (0, 0), entry(1, 1), entry(1, 2), commit=1))
    with pytest.raises(InvariantViolated, match="R4"):
        shell.node.log.commit_to(LogIndex(3))
    log = shell.node.log
    with pytest.raises(InvariantViolated, match="R7"):
        log.accept(LogIndex(0), Term(0), [entry(2, 1)])


def test_reply_waits_for_the_last_part_of_a_large_write() -> None:
    """An acknowledgment covers all entries, so it is sent with the part that completes the write."""
    shell = Shell(ME, YOU, THEY)
    for first in range(1, 7):
        shell.node.step(append(1, (first - 1, min(1, first - 1)), entry(1, first, bytes(APPEND_BYTES_MAX))))
    ready = shell.node.ready()
    assert ready is not None
    assert (len(ready.entries) < 6, ready.messages) == (True, [])
    shell.node.advance(ready)
    assert [m.index for m in only(AppendReply, shell.turn())] == [1, 2, 3, 4, 5, 6]


def test_a_message_addressed_to_another_node_is_ignored() -> None:
    shell = Shell(ME, YOU, THEY)
    assert shell.step(Heartbeat(YOU, THEY, Term(5), LogIndex(0))) == []
    assert shell.node.term == 0


def test_replies_from_non_members_do_not_count() -> None:
    """A non-member can neither commit an entry nor keep a leader in office."""
    shell = leader_of_three()
    non_member = NodeId(9)
    shell.step(AppendReply(non_member, ME, Term(1), True, LogIndex(1), LogIndex(0), Term(0)))
    for _ in range(2 * ELECTION_TICKS):
        shell.tick()
        shell.step(HeartbeatReply(non_member, ME, Term(1)))
    assert (shell.node.log.committed, shell.node.role is Role.LEADER) == (0, False)


def test_a_second_leader_in_the_same_term_violates_an_invariant() -> None:
    """One of the two is faulty, and it is impossible to tell which."""
    shell = leader_of_three()
    with pytest.raises(InvariantViolated, match="R13"):
        shell.step(Heartbeat(YOU, ME, Term(1), LogIndex(0)))


def test_an_ack_beyond_the_leaders_log_violates_an_invariant() -> None:
    """The follower cannot have received that entry from this leader."""
    shell = leader_of_three()
    with pytest.raises(InvariantViolated, match="R19"):
        shell.step(AppendReply(YOU, ME, Term(1), True, LogIndex(9), LogIndex(0), Term(0)))


def test_heartbeats_do_not_wait_for_the_disk() -> None:
    """Heartbeats and their replies are sent while a Ready is outstanding. Other messages go with the next one."""
    leader = leader_of_three()
    accepted = True
    leader.step(AppendReply(YOU, ME, Term(1), accepted, LogIndex(1), LogIndex(0), Term(0)))
    leader.node.propose([b"a"])
    ready = leader.node.ready()
    assert ready is not None
    leader.node.tick()
    leader.node.propose([b"b"])
    assert {message.to for message in only(Heartbeat, leader.node.urgent())} == {YOU, THEY}
    assert not leader.node.urgent()
    leader.node.advance(ready)
    assert any(isinstance(message, Append) for message in leader.turn())


def test_no_message_is_sent_before_its_term_is_on_disk() -> None:
    """After a power failure, a node that had replied in a lost term could vote for another leader of that term."""
    shell = Shell(ME, YOU, THEY)
    shell.step(Heartbeat(YOU, ME, Term(1), LogIndex(0)))
    shell.node.step(Heartbeat(THEY, ME, Term(2), LogIndex(0)))
    ready = shell.node.ready()
    assert ready is not None
    shell.node.step(Heartbeat(THEY, ME, Term(2), LogIndex(0)))
    assert not shell.node.urgent()
    shell.node.advance(ready)
    assert only(HeartbeatReply, shell.node.urgent()) == [HeartbeatReply(ME, THEY, Term(2))]
