"""The in-memory log: its cursors, and how a follower accepts a leader's entries."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import InvariantViolated
from dwd.raft.configuration import Configuration, IndexedConfiguration
from dwd.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from dwd.raft.membership import Membership
from dwd.raft.record import Recovery
from dwd.raft.types import Entry, EntryKind
from tests.harness.sizes import size


def entry(term: int, index: int, data: bytes = b"") -> Entry:
    """Return a command entry."""
    return Entry(Term(term), LogIndex(index), EntryKind.COMMAND, data)


def log(*terms: int, base: int = 0) -> RaftLog:
    """Return a log with entries of these terms after `base`."""
    entries = [entry(term, index) for index, term in enumerate(terms, base + 1)]
    recovery = Recovery(drop_to=LogIndex(0))
    recovery.base_index, recovery.entries = LogIndex(base), entries
    made = IndexedConfiguration(LogIndex(0), Configuration((NodeId(1),)))
    return RaftLog(recovery, Membership(NodeId(1), [made]), LogIndex(base))


def terms(raft_log: RaftLog) -> list[Term]:
    """Return the terms of all entries."""
    return [e.term for e in raft_log.slice(raft_log.base_index + 1, raft_log.last_index, 1 << 30)]


TERMS = st.lists(st.integers(1, 3), max_size=6).map(sorted)


@given(TERMS, TERMS, st.integers(0, 6), st.integers(0, 6))
@settings(derandomize=True, max_examples=size(50, 150), deadline=None)
def test_accepting_makes_the_log_equal_the_leaders(ours: list[int], theirs: list[int], start: int, count: int) -> None:
    """After an accepted append, the logs match up to the returned index, and only conflicts were truncated."""
    start = min(start, len(theirs))
    follower, leader = log(*ours), log(*theirs)
    sent = leader.slice(start + 1, min(start + count, leader.last_index), 1 << 30)
    previous_term = leader.term(LogIndex(start))
    assert previous_term is not None
    last = follower.accept(LogIndex(start), previous_term, sent)
    if start > len(ours) or (start > 0 and ours[start - 1] != previous_term):
        assert (last, terms(follower)) == (None, ours)
        return
    assert last == start + len(sent)
    assert terms(follower)[start:last] == theirs[start:last]
    if ours[start:last] == theirs[start:last]:
        assert terms(follower) == ours


def test_a_replaced_entry_is_not_marked_as_written() -> None:
    """The entry was replaced while its write was in progress, so its replacement is still unwritten."""
    follower = log(1)
    follower.append([entry(1, 2)])
    (writing,) = follower.unwritten(1 << 20)
    follower.accept(LogIndex(1), Term(1), [entry(2, 2)])
    follower.written_to(writing)
    assert (follower.written, [e.term for e in follower.unwritten(1 << 20)]) == (1, [2])


def test_slice_is_bounded_but_never_empty() -> None:
    """One entry is always returned, or replication could stall."""
    big = log()
    big.append([entry(1, n, bytes(100)) for n in (1, 2, 3)])
    assert len(big.slice(1, 3, 1)) == 1
    assert len(big.slice(1, 3, 2 * (100 + ENTRY_OVERHEAD_BYTES))) == 2
    assert big.slice(3, 2, 1) == []


def test_a_slice_ends_before_a_joined_run_that_does_not_fit() -> None:
    raft_log = log(1, 1, 1, 1, 1)
    raft_log.join([(2, 4)])
    counts = [
        len(raft_log.slice(first, 5, entries * ENTRY_OVERHEAD_BYTES)) for first, entries in ((1, 3), (1, 4), (2, 2))
    ]
    assert counts == [1, 4, 2]


def test_compaction_drops_entries_but_keeps_the_base_term() -> None:
    """The log knows the term of its base index, but of no earlier index."""
    short = log(1, 1, 2, 2)
    short.commit_to(LogIndex(3))
    short.applied_to(LogIndex(3))
    short.compact(LogIndex(3))
    assert [short.term(LogIndex(n)) for n in range(1, 6)] == [None, None, 2, 2, None]
    with pytest.raises(InvariantViolated, match="R6"):
        short.compact(LogIndex(4))


@pytest.mark.parametrize(("name", "index"), [("R4", 9), ("R5", 2)])
def test_commit_and_applied_indexes_cannot_overtake_their_limits(name: str, index: int) -> None:
    """The commit index never passes the last index, and the applied index never passes the commit index."""
    short = log(1, 1, 1)
    with pytest.raises(InvariantViolated, match=name):
        short.commit_to(LogIndex(index)) if name == "R4" else short.applied_to(LogIndex(index))


def test_the_conflict_hint_is_the_last_entry_that_can_match() -> None:
    """It skips all entries with terms that the other node cannot have at those indexes."""
    raft_log = log(1, 1, 3, 3, 3)
    assert raft_log.last_not_after(LogIndex(5), Term(2)) == (2, 1)
    assert raft_log.last_not_after(LogIndex(9), Term(3)) == (5, 3)
    assert raft_log.last_not_after(LogIndex(4), Term(0)) == (0, 0)


@pytest.mark.parametrize(
    ("last", "entries_max", "bytes_max", "count"), [(9, 3, 99, 3), (9, 3, 29, 2), (9, 9, 99, 4), (4, 9, 99, 0)]
)
def test_trailing_entries_are_limited_by_number_and_size(last, entries_max, bytes_max, count):
    raft_log = log(base=5)
    raft_log.append([entry(1, index, bytes(10)) for index in range(6, 12)])
    assert raft_log.count_back(last, entries_max, bytes_max) == count
