"""A node whose log is damaged where it may have acknowledged something: it has no say until all of it is here again."""

import pytest

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.log_loss_recovery import TERMS_RESERVED, recovering_state, term_bound, whole_around
from dwd.raft.member import Role
from dwd.raft.record import encode_record
from dwd.raft.types import NOBODY, HardState, TimeoutNow, VoteReply, VoteRequest
from tests.unit.raft.cluster import Cluster
from tests.unit.raft.test_node import ME, THEY, YOU, Shell, append, entry, only

BOUND = Term(7)
WHOLE = [encode_record(HardState(Term(3), YOU, LogIndex(1)), [entry(3, 1), entry(3, 2)])]


def damaged() -> Shell:
    """A node of three that has two entries of term 3 left, and spoke in no term after 7."""
    left = HardState(Term(3), YOU, LogIndex(1))
    return Shell(ME, YOU, THEY, wal=[*WHOLE, encode_record(recovering_state(BOUND, left), [])])


def asked(shell: Shell, term: int, *, pre: bool = False, forced: bool = False) -> list[VoteReply]:
    """What a candidate with the best of logs is answered."""
    request = VoteRequest(YOU, ME, Term(term), pre, LogIndex(99), Term(term - 1), forced)
    return only(VoteReply, shell.step(request))


def test_it_votes_for_nobody_and_never_stands() -> None:
    """Nor when it is asked to lead; the term of whoever asks is taken, as ever."""
    shell = damaged()
    assert [shell.tick() for _ in range(3 * ELECTION_TICKS)] == [[]] * 3 * ELECTION_TICKS
    assert [(reply.granted, reply.term) for reply in asked(shell, 9, pre=True)] == [(False, 8)]
    assert [(reply.granted, reply.term) for reply in asked(shell, 9)] == [(False, 9)]
    assert shell.step(TimeoutNow(YOU, ME, Term(9), gives_up_lease=True)) == []
    assert (shell.node.role, shell.node.vote) == (Role.FOLLOWER, NOBODY)


def test_leaders_of_the_terms_before_are_followed_no_more() -> None:
    """They would count what it acknowledged and has lost: they hear that time has moved on."""
    shell = damaged()
    (reply,) = shell.step(append(7, (2, 3), entry(7, 3)))
    assert (reply.term, shell.node.log.last_index) == (8, 2)


def test_entries_of_older_terms_are_not_enough() -> None:
    """They may stand before what was lost; the first entry of a later leader stands behind it."""
    shell = damaged()
    shell.step(append(9, (2, 3), entry(5, 3), entry(7, 4)))
    assert shell.node.recovering == 8
    shell.step(append(9, (4, 7), entry(9, 5)))
    assert shell.node.recovering == 0
    assert [reply.granted for reply in asked(shell, 10, forced=True)] == [True]


def test_the_entry_must_be_on_the_disk() -> None:
    """What is in memory alone could be lost once more."""
    shell = damaged()
    shell.node.step(append(9, (2, 3), entry(9, 3)))
    ready = shell.node.ready()
    assert ready is not None
    assert ready.must_sync
    assert shell.node.recovering == 8
    shell.node.advance(ready)
    assert shell.node.recovering == 0


@pytest.mark.parametrize("entries", [0, 1])
def test_a_crash_changes_nothing(entries: int) -> None:
    """That it recovers is in every record until it has; and what it has by then, it has after the crash."""
    shell = damaged()
    shell.step(append(9, (2, 3), *[entry(8, 3)][:entries]))
    again = Shell(ME, YOU, THEY, wal=shell.wal)
    assert again.node.recovering == (0 if entries else 8)
    again.step(append(9, (2 + entries, 8 if entries else 3), entry(9, 3 + entries)))
    assert Shell(ME, YOU, THEY, wal=again.wal).node.recovering == 0


def test_it_never_takes_itself_for_the_only_member() -> None:
    """What made it one of several may be among what was lost."""
    shell = Shell(ME, wal=[encode_record(recovering_state(BOUND, HardState(Term(0), NOBODY, LogIndex(0))), [])])
    shell.tick(3 * ELECTION_TICKS)
    assert shell.node.role is Role.FOLLOWER


@pytest.mark.parametrize("left", [0, 3])
def test_a_follower_gets_back_what_it_lost_and_votes_again(left: int) -> None:
    """The leader that it had begins anew to ask what it has; nothing is lost, and it may then lead."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    for number in range(5):
        leader.propose([b"%d" % number])
        cluster.settle()
    member = cluster.members[3]
    wal = member.wal[:left]
    state = cluster[3].log.committed
    member.wal = [*wal, encode_record(recovering_state(leader.term, HardState(Term(0), NOBODY, LogIndex(0))), [])]
    member.applied, member.state = LogIndex(0), ()
    member.restart()
    assert cluster[3].log.last_index < state
    for _ in range(6 * ELECTION_TICKS):
        cluster.tick()
    assert cluster[3].recovering == 0
    assert cluster.leader.log.term(cluster.leader.log.last_index) == cluster.leader.term > 1
    assert len(set(cluster.states())) == 1
    cluster.leader.transfer(NodeId(3))
    cluster.settle()
    assert cluster.leader.id == 3


def test_while_most_recover_nobody_leads() -> None:
    """What they have lost may have been the last copies."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.propose([b"x"])
    cluster.settle()
    for number in (2, 3):
        member = cluster.members[number]
        member.wal = [encode_record(recovering_state(leader.term, HardState(Term(0), NOBODY, LogIndex(0))), [])]
        member.applied, member.state = LogIndex(0), ()
        member.restart()
    cluster.tick(6 * ELECTION_TICKS)
    assert Role.LEADER not in [member.node.role for member in cluster.members.values()]
    assert [cluster[number].vote for number in (2, 3)] == [NOBODY, NOBODY]


def test_the_bound_is_seldom_written_and_never_too_low() -> None:
    """Nothing is kept for one that is alone, and all of it when others come."""
    assert term_bound(Term(0), Term(5), sole=True) == 0
    first = term_bound(Term(0), Term(5), sole=False)
    assert first == 5 + TERMS_RESERVED
    assert term_bound(first, first, sole=False) == first
    assert term_bound(first, Term(first + 1), sole=False) == first + 1 + TERMS_RESERVED
    assert term_bound(first, Term(6), sole=True) == 0


def test_the_part_of_a_log_that_the_state_goes_on_from() -> None:
    """The last of those that hold its index; one with a gap before it is none."""
    state = HardState(Term(3), YOU, LogIndex(1))
    parts = [
        [(1, encode_record(state, [entry(3, 1), entry(3, 2)])), (2, encode_record(state, [entry(3, 3)]))],
        [(5, encode_record(state, [entry(3, 8)])), (6, encode_record(state, [entry(4, 9)]))],
    ]
    assert [(found := whole_around(parts, LogIndex(at))) and found[0][0][0] for at in (0, 3, 8, 9)] == [1, 1, 5, 5]
    assert [whole_around(parts, LogIndex(at)) for at in (4, 7, 10)] == [None] * 3
    assert whole_around([], LogIndex(0)) is None
