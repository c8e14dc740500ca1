"""What a follower that was lent the lease may do with it, and until when by its own clock."""

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.follower_lease import QUESTIONS_MAX, FollowerLease
from dwd.raft.lease import Lease, LeaseClock
from dwd.raft.lease_grants import FollowerLeaseGrants
from dwd.raft.progress import Progress
from dwd.raft.types import Grant

LEASE = 1000
FOLLOWER = NodeId(3)


def asking(clock: LeaseClock, question: int = 0) -> FollowerLease:
    """A follower at which somebody reads."""
    lease = FollowerLease(clock, question)
    for _ in range(3):
        lease.read(clock.now, Term(1))
    return lease


def test_who_gives_back_takes_no_older_answer() -> None:
    """What was lent before the recall may still be on its way."""
    lease = asking(LeaseClock(LEASE))
    question = lease.ask()
    lease.granted(Grant(question, LEASE, LogIndex(7)), Term(1))
    waiting = lease.ask()
    lease.give_back()
    assert lease.read(1, Term(1)) is None
    lease.granted(Grant(waiting, LEASE, LogIndex(7)), Term(1))
    assert lease.read(1, Term(1)) is None
    lease.granted(Grant(lease.ask(), LEASE, LogIndex(7)), Term(1))
    assert lease.read(1, Term(1)) == 7


def test_lease_counts_from_the_question() -> None:
    """An answer that took long is worth little; one that took longer than the lease, nothing."""
    clock = LeaseClock(LEASE)
    lease = asking(clock)
    question = lease.ask()
    clock.tick(LEASE // 2)
    lease.granted(Grant(question, LEASE, LogIndex(7)), Term(1))
    end = LEASE * 10 // 11
    assert lease.read(end - 1, Term(1)) == 7
    assert lease.read(end, Term(1)) is None


def test_an_answer_is_taken_once_and_only_to_a_question() -> None:
    """One of before a restart says nothing about this clock."""
    clock = LeaseClock(LEASE)
    before, lease = asking(clock, 0), asking(clock, 1000)
    lease.granted(Grant(before.ask(), LEASE, LogIndex(7)), Term(1))
    assert lease.read(0, Term(1)) is None
    question = lease.ask()
    lease.granted(Grant(question, LEASE // 10, LogIndex(7)), Term(1))
    lease.granted(Grant(question, LEASE, LogIndex(7)), Term(1))
    assert lease.read(LEASE // 2, Term(1)) is None


def test_lease_is_good_in_its_term_only() -> None:
    """Another leader has not lent it."""
    lease = asking(LeaseClock(LEASE))
    lease.granted(Grant(lease.ask(), LEASE, LogIndex(7)), Term(2))
    assert (lease.read(1, Term(2)), lease.read(1, Term(3))) == (7, None)


def test_questions_are_bounded_and_one_for_each_time() -> None:
    """However many heartbeats are answered between two ticks, and however few leaders answer."""
    clock = LeaseClock(LEASE)
    lease = asking(clock)
    assert lease.ask() == lease.ask()
    for tick in range(1, 200):
        clock.tick(tick)
        lease.read(tick, Term(1))
        lease.ask()
    assert len(lease._asked) == QUESTIONS_MAX


def test_clocks_that_part_by_a_tenth_do_no_harm() -> None:
    """The reader's clock is slow, the leader's is fast: the reader's time ends before the leader stops waiting."""
    leader, reader = LeaseClock(LEASE), LeaseClock(LEASE)
    leader.tick(0)
    reader.tick(0)
    own = Lease(leader, excused=False)
    own.committed(LogIndex(1))
    granting, lease = FollowerLeaseGrants(leader), asking(reader)
    granting.asked(FOLLOWER, lease.ask())
    progress = {FOLLOWER: Progress(LogIndex(1))}
    (grant,) = granting.tick(own.remaining_ns, LogIndex(0), LogIndex(0), progress).values()
    lease.granted(grant, Term(1))
    served = 0
    for true_time in range(0, 2 * LEASE, 5):
        leader.tick(true_time * 1049 // 1000)
        serves = lease.read(true_time * 954 // 1000, Term(1)) is not None
        served += serves
        assert granting.is_out or not serves
    assert served * 5 > LEASE * 8 // 10
