"""Pure planning of the next step from the current Raft membership toward the node records.

- A node receives the log before it becomes a voter.
- If one node leaves while another joins, both happen in one change, so fault tolerance does not drop in between.
- A leaving or drained node is not the leader if another node can be.
- A witness is added only once there are two full voters. With one, it could block all progress and add no protection.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import attrs

from dwd.cluster.ports import PeerReachability, RaftGroup
from dwd.model.cluster import Area, NodeAdminState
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


def seen_from(group: RaftGroup, reach: PeerReachability) -> MemberView:
    """Return the leader's current view of the members."""
    return MemberView(group.node_id, group.lag, lambda id_: group.silence_s(id_) <= SILENCE_S_MAX, reach.is_heard)


@attrs.frozen
class MembershipStep:
    """One membership step. The default value means that there is nothing to do."""

    changes: tuple[MemberChange, ...] = ()
    grows: bool = False  # the step adds a new member
    hand_over_to: NodeId | None = None
    gone: tuple[NodeRecord, ...] = ()  # nodes that have left the group and must be marked as removed


def plan_step(nodes: Iterable[NodeRecord], members: Configuration, seen: MemberView) -> MembershipStep:
    """Return the next step, combining as many changes as one membership change allows."""
    known = {node.id: node for node in nodes}
    leaving = {id_ for id_ in members.members if id_ in known and known[id_].standing >= NodeAdminState.LEAVING}
    own = known.get(seen.leader)
    if own is not None and own.standing is not NodeAdminState.ACTIVE:
        heir = find_heir(known, members, seen)
        if heir is not None:
            return MembershipStep(hand_over_to=heir)
    come = [
        node for node in known.values() if node.standing < NodeAdminState.LEAVING and node.id not in members.members
    ]
    learners = [MemberChange(ChangeKind.LEARNER, node.id) for node in come if not node.witness]
    if learners:
        return MembershipStep(tuple(learners), grows=True)
    ready = [id_ for id_ in members.learners if id_ not in leaving and _is_ready(known.get(id_), seen)]
    changes = [MemberChange(ChangeKind.VOTER, id_) for id_ in ready]
    changes += [MemberChange(ChangeKind.REMOVE, id_) for id_ in sorted(leaving)]
    witnesses = _witnesses(members, [node.id for node in come if node.witness and seen.is_linked(node.id)], leaving)
    changes += [MemberChange(ChangeKind.WITNESS, id_) for id_ in witnesses]
    if changes:
        return MembershipStep(tuple(changes), grows=bool(witnesses))
    gone = (n for n in known.values() if n.standing is NodeAdminState.LEAVING and n.id not in members.members)
    return MembershipStep(gone=tuple(gone))


def find_heir(known: Mapping[NodeId, NodeRecord], members: Configuration, seen: MemberView) -> NodeId | None:
    """Return the best successor to the leader: the active, responsive voter with the least lag."""
    lags = {
        id_: lag
        for id_ in members.voters
        if id_ != seen.leader
        and members.may_lead(id_)
        and id_ in known
        and known[id_].standing is NodeAdminState.ACTIVE
        and seen.answers(id_)
        and (lag := seen.lag(id_)) is not None
        and lag <= PROMOTE_LAG_MAX
    }
    return min(lags, key=lambda id_: (lags[id_], id_), default=None)


def find_preferred(
    known: Mapping[NodeId, NodeRecord], members: Configuration, seen: MemberView, area: Area
) -> NodeId | None:
    """Return a successor in the preferred area, or None if there is none or the leader is already there."""
    there = {id_: node for id_, node in known.items() if area.holds(node.region, node.zone, node.rack)}
    return None if seen.leader in there else find_heir(there, members, seen)


def _is_ready(node: NodeRecord | None, seen: MemberView) -> bool:
    """Return whether a learner can be promoted: it responds and has nearly caught up."""
    if node is None or not seen.answers(node.id):
        return False
    lag = seen.lag(node.id)
    return lag is not None and lag <= PROMOTE_LAG_MAX


def takes_witness(full: int, witnesses: int) -> bool:
    """Return whether one more witness may be added. Witnesses must remain fewer than half of the voters."""
    return witnesses + 1 < full


def _witnesses(members: Configuration, come: list[NodeId], leaving: set[NodeId]) -> list[NodeId]:
    """Return as many of the candidate witnesses as may be added."""
    there = len(set(members.witnesses) - leaving)
    full = len(set(members.voters) - leaving) - there
    return [id_ for before, id_ in enumerate(come, there) if takes_witness(full, before)]
