"""A node whose damaged log may have lost acknowledged entries does not vote until it has recovered them."""

import pytest

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.log_loss_recovery import TERMS_RESERVED, last_intact_run, recovering_state, term_bound
from dwd.raft.member import Role
from dwd.raft.record import encode_record
from dwd.raft.types import NOBODY, HardState, Heartbeat, TimeoutNow, VoteReply, VoteRequest
from tests.unit.raft.cluster import Cluster
from tests.unit.raft.shell import ME, THEY, YOU, Shell, append, entry, only

TERM_BOUND = Term(7)
INTACT_WAL = [encode_record(HardState(Term(3), YOU, LogIndex(1)), [entry(3, 1), entry(3, 2)])]


def recovering_node() -> Shell:
    """Return one of three nodes, with two entries of term 3 left and no activity after term 7."""
    surviving = HardState(Term(3), YOU, LogIndex(1))
    return Shell(ME, YOU, THEY, wal=[*INTACT_WAL, encode_record(recovering_state(TERM_BOUND, surviving), [])])


def request_vote(shell: Shell, term: int, *, pre: bool = False, forced: bool = False) -> list[VoteReply]:
    """Return the node's replies to a candidate with an up-to-date log."""
    request = VoteRequest(YOU, ME, Term(term), pre, LogIndex(99), Term(term - 1), forced)
    return only(VoteReply, shell.step(request))


def test_a_recovering_node_neither_votes_nor_campaigns() -> None:
    """It also ignores TimeoutNow, but adopts a candidate's term as usual."""
    shell = recovering_node()
    assert [shell.tick() for _ in range(3 * ELECTION_TICKS)] == [[]] * 3 * ELECTION_TICKS
    assert [(reply.granted, reply.term) for reply in request_vote(shell, 9, pre=True)] == [(False, 8)]
    assert [(reply.granted, reply.term) for reply in request_vote(shell, 9)] == [(False, 9)]
    assert shell.step(TimeoutNow(YOU, ME, Term(9), gives_up_lease=True)) == []
    assert (shell.node.role, shell.node.vote) == (Role.FOLLOWER, NOBODY)


def test_a_recovering_node_rejects_leaders_of_earlier_terms() -> None:
    """They would count acknowledgments for entries that it lost, so it replies with a higher term."""
    shell = recovering_node()
    (reply,) = shell.step(append(7, (2, 3), entry(7, 3)))
    assert (reply.term, shell.node.log.last_index) == (8, 2)


def test_entries_of_older_terms_do_not_end_recovery() -> None:
    """They may precede the lost entries. The first entry of a later leader follows them."""
    shell = recovering_node()
    shell.step(append(9, (2, 3), entry(5, 3), entry(7, 4)))
    assert shell.node.recovering == 8
    shell.step(append(9, (4, 7), entry(9, 5)))
    assert shell.node.recovering == 0
    assert [reply.granted for reply in request_vote(shell, 10, forced=True)] == [True]


def test_recovery_ends_only_once_the_entry_is_on_disk() -> None:
    """An entry that is only in memory could be lost again."""
    shell = recovering_node()
    shell.node.step(append(9, (2, 3), entry(9, 3)))
    ready = shell.node.ready()
    assert ready is not None
    assert ready.must_sync
    assert shell.node.recovering == 8
    shell.node.advance(ready)
    assert shell.node.recovering == 0


@pytest.mark.parametrize("entries", [0, 1])
def test_the_recovery_state_survives_a_crash(entries: int) -> None:
    """Every WAL record carries the recovery state until recovery ends."""
    shell = recovering_node()
    shell.step(append(9, (2, 3), *[entry(8, 3)][:entries]))
    restarted = Shell(ME, YOU, THEY, wal=shell.wal)
    assert restarted.node.recovering == (0 if entries else 8)
    restarted.step(append(9, (2 + entries, 8 if entries else 3), entry(9, 3 + entries)))
    assert Shell(ME, YOU, THEY, wal=restarted.wal).node.recovering == 0


def test_a_recovering_node_never_assumes_that_it_is_the_sole_member() -> None:
    """The entry that added other members may be among those lost."""
    shell = Shell(ME, wal=[encode_record(recovering_state(TERM_BOUND, HardState(Term(0), NOBODY, LogIndex(0))), [])])
    shell.tick(3 * ELECTION_TICKS)
    assert shell.node.role is Role.FOLLOWER


@pytest.mark.parametrize("records_kept", [0, 3])
def test_a_follower_recovers_its_lost_entries_and_votes_again(records_kept: int) -> None:
    """Its leader probes it again in a new term. Nothing is lost, and the follower can then become the leader."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    for number in range(5):
        leader.propose([b"%d" % number])
        cluster.settle()
    member = cluster.members[3]
    wal = member.wal[:records_kept]
    committed = cluster[3].log.committed
    member.wal = [*wal, encode_record(recovering_state(leader.term, HardState(Term(0), NOBODY, LogIndex(0))), [])]
    member.applied, member.state = LogIndex(0), ()
    member.restart()
    assert cluster[3].log.last_index < committed
    for _ in range(6 * ELECTION_TICKS):
        cluster.tick()
    assert cluster[3].recovering == 0
    assert cluster.leader.log.term(cluster.leader.log.last_index) == cluster.leader.term > 1
    assert len(set(cluster.states())) == 1
    cluster.leader.transfer(NodeId(3))
    cluster.settle()
    assert cluster.leader.id == 3


def test_no_leader_is_elected_while_a_majority_is_recovering() -> None:
    """The entries that they lost may have been the last copies."""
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


def test_the_term_bound_is_rarely_written_and_never_too_low() -> None:
    """A sole member stores no bound. The full reserve applies once there are other members."""
    assert term_bound(Term(0), Term(5), sole=True) == 0
    first = term_bound(Term(0), Term(5), sole=False)
    assert first == 5 + TERMS_RESERVED
    assert term_bound(first, first, sole=False) == first
    assert term_bound(first, Term(first + 1), sole=False) == first + 1 + TERMS_RESERVED
    assert term_bound(first, Term(6), sole=True) == 0


def test_recovery_selects_the_log_part_that_contains_the_applied_index() -> None:
    """It takes the last part that contains the index. A part that starts after a gap does not qualify."""
    state = HardState(Term(3), YOU, LogIndex(1))
    parts = [
        [(1, encode_record(state, [entry(3, 1), entry(3, 2)])), (2, encode_record(state, [entry(3, 3)]))],
        [(5, encode_record(state, [entry(3, 8)])), (6, encode_record(state, [entry(4, 9)]))],
    ]
    assert [(found := last_intact_run(parts, LogIndex(at))) and found[0][0][0] for at in (0, 3, 8, 9)] == [1, 1, 5, 5]
    assert [last_intact_run(parts, LogIndex(at)) for at in (4, 7, 10)] == [None] * 3
    assert last_intact_run([], LogIndex(0)) is None


@pytest.mark.parametrize(("voters", "recovering"), [((ME, YOU, THEY), 4), ((ME, YOU), 0)])
def test_an_old_copy_ends_the_term_in_which_it_acknowledged_more(voters, recovering) -> None:
    shell = Shell(*voters, wal=[*INTACT_WAL])
    shell.step(Heartbeat(YOU, ME, Term(3), LogIndex(9), 0))
    assert (shell.node.term, shell.node.recovering, shell.node.log.committed) == (4, recovering, 1)
