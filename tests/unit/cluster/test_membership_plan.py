"""The leader's next membership step: a node gets the log before it votes, and fault tolerance never drops."""

import pytest

from dwd.cluster.membership_plan import PROMOTE_LAG_MAX, MembershipStep, MemberView, plan_step
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.statemachine.schema.records import NodeRecord

ACTIVE, DRAINING, LEAVING = NodeAdminState.ACTIVE, NodeAdminState.DRAINING, NodeAdminState.LEAVING


def node(number: int, admin_state: NodeAdminState = ACTIVE, *, witness: bool = False) -> NodeRecord:
    labels = (f"n{number}", f"h{number}:1", "r", "z", "k")
    return NodeRecord(LogIndex(1), NodeId(number), *labels, admin_state, witness, 0, 0)


def group(*voters: int, learners: tuple[int, ...] = (), witnesses: tuple[int, ...] = ()) -> Configuration:
    return Configuration(*(tuple(map(NodeId, ids)) for ids in (voters, (), learners, (), witnesses)))


def member_view(lags: dict[int, int] | None = None, offline: tuple[int, ...] = (), leader: int = 1) -> MemberView:
    """Return the leader's view of the members; a node missing from `lags` is up to date."""

    def is_online(id_: NodeId) -> bool:
        return id_ not in offline

    return MemberView(
        NodeId(leader), lambda id_: (lags or {}).get(id_, 0), is_online, is_online, has_caught_up=lambda _: True
    )


def change(kind: ChangeKind, *nodes: int) -> tuple[MemberChange, ...]:
    """Return one change of this kind for each node."""
    return tuple(MemberChange(kind, NodeId(number)) for number in nodes)


def test_a_converged_group_needs_no_step() -> None:
    """This includes a group of one, with or without a node record."""
    assert plan_step([], group(1), member_view()) == MembershipStep()
    assert plan_step([node(1)], group(1), member_view()) == MembershipStep()
    assert plan_step([node(1), node(2), node(3)], group(1, 2, 3), member_view()) == MembershipStep()


def test_new_nodes_are_learners_first() -> None:
    """Every node that has joined gets the log without a vote, even one that is already draining."""
    step = plan_step([node(1), node(2), node(3, DRAINING)], group(1), member_view())
    assert step == MembershipStep(change(ChangeKind.LEARNER, 2, 3), grows=True)


def test_a_learner_is_promoted_when_reachable_and_nearly_caught_up() -> None:
    nodes, members = [node(1), node(2), node(3)], group(1, learners=(2, 3))
    assert plan_step(nodes, members, member_view({2: PROMOTE_LAG_MAX + 1}, offline=(3,))) == MembershipStep()
    assert plan_step(nodes, members, member_view({2: PROMOTE_LAG_MAX}, offline=(3,))) == MembershipStep(
        change(ChangeKind.VOTER, 2)
    )
    assert plan_step(nodes, members, member_view()) == MembershipStep(change(ChangeKind.VOTER, 2, 3))


def test_replacement_is_one_change() -> None:
    """The leaving voter is removed as its replacement is promoted, so there are always three voters."""
    nodes = [node(1), node(2), node(3, LEAVING), node(4)]
    assert plan_step(nodes, group(1, 2, 3), member_view()).changes == change(ChangeKind.LEARNER, 4)
    step = plan_step(nodes, group(1, 2, 3, learners=(4,)), member_view())
    assert step.changes == (*change(ChangeKind.VOTER, 4), *change(ChangeKind.REMOVE, 3))


def test_a_leaving_node_exits_the_group_before_it_is_marked_removed() -> None:
    """This applies to learners too."""
    gone = node(3, LEAVING)
    assert plan_step([node(1), node(2), gone], group(1, 2, 3), member_view()).changes == change(ChangeKind.REMOVE, 3)
    assert plan_step([node(1), gone], group(1, learners=(3,)), member_view()).changes == change(ChangeKind.REMOVE, 3)
    assert plan_step([node(1), node(2), gone], group(1, 2), member_view()) == MembershipStep(gone=(gone,))
    assert plan_step([node(1), node(3, NodeAdminState.REMOVED)], group(1), member_view()) == MembershipStep()


@pytest.mark.parametrize("admin_state", [DRAINING, LEAVING])
def test_a_departing_leader_first_transfers_to_the_best_voter(admin_state: NodeAdminState) -> None:
    """The target must be active, reachable and caught up."""
    nodes = [node(1, admin_state), node(2), node(3), node(4, DRAINING), node(5, witness=True), node(6)]
    members = group(1, 2, 3, 4, 5, witnesses=(5,))
    assert plan_step(nodes, members, member_view({2: 9, 3: 4})) == MembershipStep(transfer_to=NodeId(3))
    assert plan_step(nodes, members, member_view({2: 9}, offline=(3,))) == MembershipStep(transfer_to=NodeId(2))
    step = plan_step(nodes, members, member_view({2: PROMOTE_LAG_MAX + 1}, offline=(3,)))
    assert step.changes == change(ChangeKind.LEARNER, 6)


def test_a_draining_leader_stays_if_no_other_node_can_lead() -> None:
    assert plan_step([node(1, DRAINING)], group(1), member_view()) == MembershipStep()


def test_a_witness_is_added_only_as_a_minority() -> None:
    """It needs two full voters, and witnesses never make up half of the voters."""
    nodes = [node(1), node(2), node(3, witness=True), node(4, witness=True)]
    assert plan_step(nodes, group(1), member_view()).changes == change(ChangeKind.LEARNER, 2)
    assert plan_step(nodes, group(1, learners=(2,)), member_view({2: 9999})) == MembershipStep()
    assert plan_step(nodes, group(1, 2), member_view()) == MembershipStep(change(ChangeKind.WITNESS, 3), grows=True)
    assert plan_step(nodes, group(1, 2), member_view(offline=(3,))) == MembershipStep(
        change(ChangeKind.WITNESS, 4), grows=True
    )
    assert plan_step(nodes, group(1, 2, 3, witnesses=(3,)), member_view()) == MembershipStep()


def test_a_learner_with_an_empty_log_is_not_promoted_even_if_the_log_is_short():
    view = MemberView(NodeId(1), lambda _: 20, lambda _: True, lambda _: True, has_caught_up=lambda id_: id_ != 3)
    step = plan_step([node(1), node(2), node(3)], group(1, learners=(2, 3)), view)
    assert step == MembershipStep(change(ChangeKind.VOTER, 2))
