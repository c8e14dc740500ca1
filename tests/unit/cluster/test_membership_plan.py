"""What the leader does next about members: the log before the vote, and never less protection than there was."""

import pytest

from dwd.cluster.membership_plan import PROMOTE_LAG_MAX, MembershipStep, MemberView, plan_step
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.statemachine.schema.records import NodeRecord

ACTIVE, DRAINING, LEAVING = NodeAdminState.ACTIVE, NodeAdminState.DRAINING, NodeAdminState.LEAVING


def node(number: int, standing: NodeAdminState = ACTIVE, *, witness: bool = False) -> NodeRecord:
    """A record."""
    place = (f"n{number}", f"h{number}:1", "r", "z", "k")
    return NodeRecord(LogIndex(1), NodeId(number), *place, standing, witness, 0, 0)


def group(*voters: int, learners: tuple[int, ...] = (), witnesses: tuple[int, ...] = ()) -> Configuration:
    """The members."""
    return Configuration(*(tuple(map(NodeId, ids)) for ids in (voters, (), learners, (), witnesses)))


def seen(lags: dict[int, int] | None = None, away: tuple[int, ...] = (), leader: int = 1) -> MemberView:
    """What node 1, which leads, knows; a node that is not said has all."""

    def is_there(id_: NodeId) -> bool:
        return id_ not in away

    return MemberView(NodeId(leader), lambda id_: (lags or {}).get(id_, 0), is_there, is_there)


def change(kind: ChangeKind, *nodes: int) -> tuple[MemberChange, ...]:
    """The same for each."""
    return tuple(MemberChange(kind, NodeId(number)) for number in nodes)


def test_nothing_to_do() -> None:
    """Neither in a group of one, with a record or without, nor when all is as it should be."""
    assert plan_step([], group(1), seen()) == MembershipStep()
    assert plan_step([node(1)], group(1), seen()) == MembershipStep()
    assert plan_step([node(1), node(2), node(3)], group(1, 2, 3), seen()) == MembershipStep()


def test_new_nodes_are_learners_first() -> None:
    """All that have joined get the log, without a vote: also one that is drained already."""
    step = plan_step([node(1), node(2), node(3, DRAINING)], group(1), seen())
    assert step == MembershipStep(change(ChangeKind.LEARNER, 2, 3), grows=True)


def test_promotion() -> None:
    """A learner votes once it is there and has nearly all."""
    nodes, members = [node(1), node(2), node(3)], group(1, learners=(2, 3))
    assert plan_step(nodes, members, seen({2: PROMOTE_LAG_MAX + 1}, away=(3,))) == MembershipStep()
    assert plan_step(nodes, members, seen({2: PROMOTE_LAG_MAX}, away=(3,))) == MembershipStep(
        change(ChangeKind.VOTER, 2)
    )
    assert plan_step(nodes, members, seen()) == MembershipStep(change(ChangeKind.VOTER, 2, 3))


def test_replacement_is_one_change() -> None:
    """Who leaves goes when the other comes: in between, three voters stay three."""
    nodes = [node(1), node(2), node(3, LEAVING), node(4)]
    assert plan_step(nodes, group(1, 2, 3), seen()).changes == change(ChangeKind.LEARNER, 4)
    step = plan_step(nodes, group(1, 2, 3, learners=(4,)), seen())
    assert step.changes == (*change(ChangeKind.VOTER, 4), *change(ChangeKind.REMOVE, 3))


def test_leaving() -> None:
    """First out of the group, also as a learner; then its record can say that it is removed."""
    gone = node(3, LEAVING)
    assert plan_step([node(1), node(2), gone], group(1, 2, 3), seen()).changes == change(ChangeKind.REMOVE, 3)
    assert plan_step([node(1), gone], group(1, learners=(3,)), seen()).changes == change(ChangeKind.REMOVE, 3)
    assert plan_step([node(1), node(2), gone], group(1, 2), seen()) == MembershipStep(gone=(gone,))
    assert plan_step([node(1), node(3, NodeAdminState.REMOVED)], group(1), seen()) == MembershipStep()


@pytest.mark.parametrize("standing", [DRAINING, LEAVING])
def test_leader_hands_over(standing: NodeAdminState) -> None:
    """Before anything else, one that is to go lets the best of the others lead: active, there, and with the log."""
    nodes = [node(1, standing), node(2), node(3), node(4, DRAINING), node(5, witness=True), node(6)]
    members = group(1, 2, 3, 4, 5, witnesses=(5,))
    assert plan_step(nodes, members, seen({2: 9, 3: 4})) == MembershipStep(hand_over_to=NodeId(3))
    assert plan_step(nodes, members, seen({2: 9}, away=(3,))) == MembershipStep(hand_over_to=NodeId(2))
    step = plan_step(nodes, members, seen({2: PROMOTE_LAG_MAX + 1}, away=(3,)))
    assert step.changes == change(ChangeKind.LEARNER, 6)


def test_last_leader_stays() -> None:
    """Nobody else can lead: then it does, drained or not."""
    assert plan_step([node(1, DRAINING)], group(1), seen()) == MembershipStep()


def test_witnesses() -> None:
    """One comes when two others have a state; never as many as half of the voters."""
    nodes = [node(1), node(2), node(3, witness=True), node(4, witness=True)]
    assert plan_step(nodes, group(1), seen()).changes == change(ChangeKind.LEARNER, 2)
    assert plan_step(nodes, group(1, learners=(2,)), seen({2: 9999})) == MembershipStep()
    assert plan_step(nodes, group(1, 2), seen()) == MembershipStep(change(ChangeKind.WITNESS, 3), grows=True)
    assert plan_step(nodes, group(1, 2), seen(away=(3,))) == MembershipStep(change(ChangeKind.WITNESS, 4), grows=True)
    assert plan_step(nodes, group(1, 2, 3, witnesses=(3,)), seen()) == MembershipStep()
