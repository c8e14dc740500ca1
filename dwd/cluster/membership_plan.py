"""Pure planning of the next step from the current Raft membership toward the node records.

- A node receives the log before it becomes a voter.
- At most five nodes vote, and the others remain learners (see `dwd.cluster.voter_choice`).
- If one node leaves while another joins, both happen in one change, so fault tolerance does not drop in between.
- A leaving or drained node is not the leader if another node can be.
- A witness is added only once there are two full voters. With one, it could block all progress and add no protection.
- A member outside the group's placement is removed only after the nodes in the placement have become voters.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import attrs

from dwd.cluster.ports import PeerReachability, RaftGroup
from dwd.cluster.voter_choice import VOTERS_MAX, VoterChoice, takes_witness
from dwd.model.cluster import EVERYWHERE, Area, NodeAdminState
from dwd.model.ids import NodeId
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.statemachine.schema.records import NodeRecord

SILENCE_S_MAX: Final = 2.0  # a member silent for longer is unresponsive; heartbeats go out several times a second
PROMOTE_LAG_MAX: Final = 256  # entries; a voter that lags more would delay commits


@attrs.frozen
class MemberView:
    """The leader's view of the members."""

    leader: NodeId
    lag: Callable[[NodeId], int | None]
    answers: Callable[[NodeId], bool]  # whether a member currently responds
    is_linked: Callable[[NodeId], bool]  # whether a node, member or not, is connected
    has_caught_up: Callable[[NodeId], bool] = attrs.field(
        kw_only=True
    )  # whether a member has an entry of the current term
    lost: frozenset[NodeId] = frozenset()  # see `dwd.cluster.availability`
    steady: frozenset[NodeId] = frozenset()


def seen_from(group: RaftGroup, reachability: PeerReachability) -> MemberView:
    """Return the leader's current view of the members."""
    return MemberView(
        group.node_id,
        group.lag,
        lambda id_: group.silence_s(id_) <= SILENCE_S_MAX,
        reachability.is_connected,
        has_caught_up=group.has_caught_up,
    )


@attrs.frozen
class MembershipStep:
    """One membership step. The default value means that there is nothing to do."""

    changes: tuple[MemberChange, ...] = ()
    grows: bool = False  # the step adds a new member
    transfer_to: NodeId | None = None
    gone: tuple[NodeRecord, ...] = ()  # nodes that have left the group and must be marked as removed


def plan_step(
    nodes: Iterable[NodeRecord],
    members: Configuration,
    view: MemberView,
    lead_in: Area = EVERYWHERE,
    placement: frozenset[NodeId] | None = None,
) -> MembershipStep:
    """Return the next step. `placement` names the nodes that are to be replicas; None means all of them."""
    known = {node.id: node for node in nodes}
    placed = placed_nodes(known.values(), placement)
    leaving = {id_ for id_ in members.members if id_ in known and known[id_].admin_state >= NodeAdminState.LEAVING}
    own = known.get(view.leader)
    if own is not None and own.admin_state is not NodeAdminState.ACTIVE:
        successor = find_successor(placed, members, view) or find_successor(known, members, view)
        if successor is not None:
            return MembershipStep(transfer_to=successor)
    joining = [node for node in placed.values() if node.id not in members.members]
    learners = [MemberChange(ChangeKind.LEARNER, node.id) for node in joining if not node.witness]
    if learners:
        return MembershipStep(tuple(learners), grows=True)
    ready = [id_ for id_ in members.learners if id_ in placed and _is_ready(id_, view) and view.has_caught_up(id_)]
    linked = [node.id for node in joining if view.is_linked(node.id)]
    choice = VoterChoice(
        known=known,
        leader=view.leader,
        witnesses={*members.witnesses, *linked},
        displaced=frozenset() if placement is None else members.members - placement,
        working={id_ for id_ in members.members if is_available(id_, members, view)},
        lost=view.lost,
        steady=view.steady,
        lead_in=lead_in,
    )
    changes = _fill_and_remove(choice, members, ready, linked, leaving)
    gone = tuple(n for n in known.values() if n.admin_state is NodeAdminState.LEAVING and n.id not in members.members)
    if not changes and gone:
        return MembershipStep(gone=gone)
    changes = changes or _exchange(choice, set(members.voters), [*ready, *linked])
    if not changes and choice.displaced and placement == placed.keys():
        return _drop_displaced(choice, placed, members, view)
    return MembershipStep(tuple(changes), grows=any(change.kind is ChangeKind.WITNESS for change in changes))


def placed_nodes(nodes: Iterable[NodeRecord], placement: frozenset[NodeId] | None) -> dict[NodeId, NodeRecord]:
    """Return the nodes that are to be replicas."""
    staying = (node for node in nodes if node.admin_state < NodeAdminState.LEAVING)
    return {node.id: node for node in staying if placement is None or node.id in placement}


def _fill_and_remove(
    choice: VoterChoice, members: Configuration, ready: list[NodeId], linked: list[NodeId], leaving: set[NodeId]
) -> list[MemberChange]:
    """Return the changes that remove the leaving nodes and fill all vacant voter slots."""
    voters = set(members.voters) - leaving
    witnesses = _witnesses(members, linked, leaving)[: max(0, VOTERS_MAX - len(voters))]
    changes = [MemberChange(ChangeKind.VOTER, id_) for id_ in choice.fill({*voters, *witnesses}, ready)]
    changes += [MemberChange(ChangeKind.REMOVE, id_) for id_ in sorted(leaving)]
    return changes + [MemberChange(ChangeKind.WITNESS, id_) for id_ in witnesses]


def _exchange(choice: VoterChoice, voters: set[NodeId], candidates: list[NodeId]) -> list[MemberChange]:
    """Return the changes that demote one surplus voter or replace one voter, if any."""

    def demote(id_: NodeId) -> MemberChange:
        return MemberChange(ChangeKind.REMOVE if id_ in choice.witnesses else ChangeKind.LEARNER, id_)

    if (surplus := choice.surplus(voters)) is not None:
        return [demote(surplus)]
    if (pair := choice.replacement(voters, candidates)) is None:
        return []
    new, old = pair
    return [MemberChange(ChangeKind.WITNESS if new in choice.witnesses else ChangeKind.VOTER, new), demote(old)]


def _drop_displaced(
    choice: VoterChoice, placed: Mapping[NodeId, NodeRecord], members: Configuration, view: MemberView
) -> MembershipStep:
    """Return the step that removes the members outside the placement, once the others can do without them."""
    voters = set(members.voters)
    staying = voters - choice.displaced
    waiting = placed.keys() - staying
    if view.leader in choice.displaced:
        blocks_promotion = len(voters) >= VOTERS_MAX and not waiting.isdisjoint(choice.working)
        return MembershipStep(
            transfer_to=find_successor(placed, members, view) if blocks_promotion or not waiting else None
        )
    if (waiting and len(staying) < VOTERS_MAX) or not choice.keeps_tolerance(voters, staying):
        return MembershipStep()
    return MembershipStep(tuple(MemberChange(ChangeKind.REMOVE, id_) for id_ in sorted(choice.displaced)))


def find_successor(known: Mapping[NodeId, NodeRecord], members: Configuration, view: MemberView) -> NodeId | None:
    """Return the best successor to the leader: the active, responsive voter with the least lag."""
    lags = {
        id_: lag
        for id_ in members.voters
        if id_ != view.leader
        and members.may_lead(id_)
        and id_ in known
        and known[id_].admin_state is NodeAdminState.ACTIVE
        and view.answers(id_)
        and (lag := view.lag(id_)) is not None
        and lag <= PROMOTE_LAG_MAX
    }
    return min(lags, key=lambda id_: (lags[id_], id_), default=None)


def find_preferred(
    known: Mapping[NodeId, NodeRecord], members: Configuration, view: MemberView, area: Area
) -> NodeId | None:
    """Return a successor in the preferred area, or None if there is none or the leader is already there."""
    in_area = {id_: node for id_, node in known.items() if area.holds(node.region, node.zone, node.rack)}
    return None if view.leader in in_area else find_successor(in_area, members, view)


def is_available(node: NodeId, members: Configuration, view: MemberView) -> bool:
    """Return whether a node could vote now. Of a node that is not a member, only the connection is known."""
    if node not in members.members:
        return view.is_linked(node)
    return _is_ready(node, view) and view.has_caught_up(node)


def _is_ready(node: NodeId, view: MemberView) -> bool:
    """Return whether a member responds and has nearly caught up."""
    lag = view.lag(node)
    return view.answers(node) and lag is not None and lag <= PROMOTE_LAG_MAX


def _witnesses(members: Configuration, joining: list[NodeId], leaving: set[NodeId]) -> list[NodeId]:
    """Return as many of the candidate witnesses as may be added."""
    witnesses = len(set(members.witnesses) - leaving)
    full = len(set(members.voters) - leaving) - witnesses
    return [id_ for before, id_ in enumerate(joining, witnesses) if takes_witness(full, before)]
