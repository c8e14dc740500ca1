"""Quorum computations, checked against a brute-force definition."""

from itertools import combinations

from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.ids import LogIndex, NodeId
from dwd.raft.quorum import Outcome, Voters
from tests.harness.sizes import size

NODES = st.frozensets(st.integers(1, 5).map(NodeId), min_size=1, max_size=5)
GROUPS = st.builds(Voters, NODES, st.one_of(st.just(frozenset()), NODES))


def quorums(voters: Voters) -> list[frozenset[NodeId]]:
    """Return every set of nodes that contains a majority of each voter set."""
    everyone = sorted(voters.everyone)
    sets = [s for s in (voters.incoming, voters.outgoing) if s]
    subsets = [frozenset(c) for n in range(len(everyone) + 1) for c in combinations(everyone, n)]
    return [q for q in subsets if all(2 * len(q & s) > len(s) for s in sets)]


@given(GROUPS, st.dictionaries(st.integers(1, 5).map(NodeId), st.integers(0, 9).map(LogIndex)))
@settings(derandomize=True, max_examples=size(33, 100), deadline=None)
def test_the_commit_index_is_the_highest_that_some_quorum_has(voters: Voters, match: dict[NodeId, LogIndex]) -> None:
    expected = max(min(match.get(node, 0) for node in quorum) for quorum in quorums(voters))
    assert voters.committed(match) == expected


@given(GROUPS, st.dictionaries(st.integers(1, 5).map(NodeId), st.booleans()))
@settings(derandomize=True, max_examples=size(33, 100), deadline=None)
def test_a_vote_is_won_by_a_quorum_and_lost_when_no_quorum_remains(voters: Voters, votes: dict[NodeId, bool]) -> None:
    """It is lost if every quorum contains a rejection. Otherwise it is pending."""
    yes = {node for node, vote in votes.items() if vote}
    no = {node for node, vote in votes.items() if not vote}
    won = any(quorum <= yes for quorum in quorums(voters))
    lost = all(quorum & no for quorum in quorums(voters))
    assert voters.outcome(votes) is (Outcome.WON if won else Outcome.LOST if lost else Outcome.PENDING)


@given(GROUPS)
@settings(derandomize=True, max_examples=50, deadline=None)
def test_any_two_quorums_intersect(voters: Voters) -> None:
    """Safety depends on this, also during membership changes."""
    subsets = (set(nodes) for size in range(len(voters.everyone) + 1) for nodes in combinations(voters.everyone, size))
    winning = [nodes for nodes in subsets if voters.outcome(dict.fromkeys(nodes, True)) is Outcome.WON]
    assert winning
    assert all(quorum & other for quorum in winning for other in winning)
