"""The steps of a membership change, and the changes that are refused."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.errors import BadRequest, CorruptWal, NotSafe
from dwd.model.ids import NodeId
from dwd.model.invariants import InvariantViolated
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange, decode_configuration, encode_configuration
from tests.harness.sizes import size

VOTER, LEARNER, WITNESS, REMOVE = ChangeKind
THREE = Configuration((NodeId(1), NodeId(2), NodeId(3)))


def changed(start: Configuration, *changes: tuple[ChangeKind, int]) -> Configuration:
    """Apply changes."""
    return start.changed([MemberChange(kind, NodeId(node)) for kind, node in changes])


def test_a_change_of_voters_goes_through_a_joint_configuration() -> None:
    """The old and new voters decide together, and then the new ones alone."""
    joint = changed(THREE, (VOTER, 4), (REMOVE, 1))
    assert (joint.voters, joint.outgoing, joint.is_joint) == ((2, 3, 4), (1, 2, 3), True)
    assert joint.left() == Configuration((NodeId(2), NodeId(3), NodeId(4)))


def test_change_of_learners_alone_is_not_joint() -> None:
    """Learners do not vote, so the voters are unchanged."""
    with_learner = changed(THREE, (LEARNER, 4))
    assert (with_learner.is_joint, with_learner.learners, with_learner.voters) == (False, (4,), (1, 2, 3))
    assert changed(with_learner, (REMOVE, 4)) == THREE


def test_a_demoted_voter_votes_until_the_joint_configuration_ends() -> None:
    """A node is never a learner and a voter at the same time."""
    joint = changed(THREE, (LEARNER, 3))
    assert (joint.outgoing, joint.learners, joint.learners_next) == ((1, 2, 3), (), (3,))
    assert joint.left().learners == (3,)
    assert changed(joint.left(), (VOTER, 3)).left() == THREE


def test_a_witness_votes_but_cannot_lead() -> None:
    two = Configuration((NodeId(1), NodeId(2)))
    final = changed(two, (WITNESS, 9)).left()
    assert (final.votes(NodeId(9)), final.may_lead(NodeId(9)), final.may_lead(NodeId(1))) == (True, False, True)
    assert changed(final, (REMOVE, 9)).left() == two


@pytest.mark.parametrize(
    ("start", "changes"),
    [
        (THREE, [(VOTER, 3)]),
        (THREE, [(REMOVE, 7)]),
        (THREE, [(VOTER, 4), (REMOVE, 4)]),
        (THREE, [(VOTER, 0)]),
        (THREE, []),
        (THREE, [(LEARNER, number) for number in range(10, 300)]),
        (THREE, [(WITNESS, 3)]),
        (Configuration((NodeId(1), NodeId(2), NodeId(3)), (), (), (), (NodeId(3),)), [(VOTER, 3)]),
    ],
)
def test_invalid_changes_are_refused(start: Configuration, changes: list[tuple[ChangeKind, int]]) -> None:
    """These are no-ops, unknown or repeated nodes, too many members, and conversions to or from a witness."""
    with pytest.raises(BadRequest):
        changed(start, *changes)


@pytest.mark.parametrize(
    "changes", [[(REMOVE, 1), (REMOVE, 2), (REMOVE, 3)], [(REMOVE, 2), (REMOVE, 3), (WITNESS, 4), (WITNESS, 5)]]
)
def test_a_configuration_that_could_not_work_is_refused(changes: list[tuple[ChangeKind, int]]) -> None:
    """Every majority must include a node that has the state."""
    with pytest.raises(NotSafe):
        changed(THREE, *changes)


NODES = st.integers(1, 6).map(NodeId)
CHANGES = st.lists(st.builds(MemberChange, st.sampled_from(ChangeKind), NODES), min_size=1, max_size=4)


@given(st.lists(CHANGES, max_size=5))
@settings(derandomize=True, max_examples=size(50, 150), deadline=None)
def test_majorities_of_consecutive_configurations_intersect(steps: list[list[MemberChange]]) -> None:
    now = THREE
    for step in steps:
        try:
            after = now.changed(step)
        except (BadRequest, NotSafe):
            continue
        path = [now, after, after.left()] if after.is_joint else [now, after]
        for configuration, other in itertools.pairwise(path):
            # No two disjoint sets of nodes may each be a majority. Try all partitions.
            everyone = sorted(configuration.members | other.members)
            for bits in range(1 << len(everyone)):
                yes = {node: bool(bits >> at & 1) for at, node in enumerate(everyone)}
                no = {node: not vote for node, vote in yes.items()}
                won = "won"
                assert not (configuration.quorum.outcome(yes).value == won and other.quorum.outcome(no).value == won)
        assert not frozenset(after.voters) & frozenset(after.learners)
        assert frozenset(after.witnesses) <= after.members
        now = path[-1]


def test_configurations_round_trip_and_corrupt_ones_are_refused() -> None:
    joint = changed(changed(THREE, (LEARNER, 8)), (WITNESS, 9), (LEARNER, 1))
    assert decode_configuration(encode_configuration(joint)) == joint
    with pytest.raises(CorruptWal):
        decode_configuration(b"\xc0")


def test_changing_a_joint_configuration_violates_an_invariant() -> None:
    """The leader refuses such a change before it gets this far."""
    with pytest.raises(InvariantViolated, match="R14"):
        changed(changed(THREE, (REMOVE, 1)), (VOTER, 4))
