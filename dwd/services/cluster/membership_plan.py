"""The next step from the group as it is to the nodes as their records say: pure.

Rules: a node gets the log before it gets a vote. One that leaves goes in the same change in which another comes, where
there is one, so that nothing is less protected in between. Who is to go, or is drained, does not lead if another can. A
witness comes when there are two full voters: with one it could stop everything and save nothing.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import attrs

from dwd.model.cluster import Area, NodeStanding
from dwd.model.ids import NodeId
from dwd.namespace.records import NodeRecord
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.services.cluster.cluster_ports import RaftGroup, Reach

SILENCE_S_MAX: Final = 2.0  # of a member, to its leader, which asks it several times a second
PROMOTE_LAG_MAX: Final = 256  # entries; one that lacks more would hold up what counts


@attrs.frozen
class Seen:
    """What the leader knows of the members."""

    leader: NodeId
    lag: Callable[[NodeId], int | None]
    answers: Callable[[NodeId], bool]  # a member, at this moment
    is_linked: Callable[[NodeId], bool]  # any node


def seen_from(group: RaftGroup, reach: Reach) -> Seen:
    """What a leader sees at this moment."""
    return Seen(group.node_id, group.lag, lambda id_: group.silence_s(id_) <= SILENCE_S_MAX, reach.is_heard)


@attrs.frozen
class Step:
    """What is to be done; nothing, if nothing is said."""

    changes: tuple[MemberChange, ...] = ()
    grows: bool = False  # a node comes that was no member
    hand_over_to: NodeId | None = None
    gone: tuple[NodeRecord, ...] = ()  # they left the group: they are to be removed


def plan_step(nodes: Iterable[NodeRecord], members: Configuration, seen: Seen) -> Step:
    """The first thing to do, or all that can be done in one change."""
    known = {node.id: node for node in nodes}
    leaving = {id_ for id_ in members.members if id_ in known and known[id_].standing >= NodeStanding.LEAVING}
    own = known.get(seen.leader)
    if own is not None and own.standing is not NodeStanding.ACTIVE:
        heir = find_heir(known, members, seen)
        if heir is not None:
            return Step(hand_over_to=heir)
    come = [node for node in known.values() if node.standing < NodeStanding.LEAVING and node.id not in members.members]
    learners = [MemberChange(ChangeKind.LEARNER, node.id) for node in come if not node.witness]
    if learners:
        return Step(tuple(learners), grows=True)
    ready = [id_ for id_ in members.learners if id_ not in leaving and _is_ready(known.get(id_), seen)]
    changes = [MemberChange(ChangeKind.VOTER, id_) for id_ in ready]
    changes += [MemberChange(ChangeKind.REMOVE, id_) for id_ in sorted(leaving)]
    witnesses = _witnesses(members, [node.id for node in come if node.witness and seen.is_linked(node.id)], leaving)
    changes += [MemberChange(ChangeKind.WITNESS, id_) for id_ in witnesses]
    if changes:
        return Step(tuple(changes), grows=bool(witnesses))
    gone = (n for n in known.values() if n.standing is NodeStanding.LEAVING and n.id not in members.members)
    return Step(gone=tuple(gone))


def find_heir(known: Mapping[NodeId, NodeRecord], members: Configuration, seen: Seen) -> NodeId | None:
    """Who is to lead instead of the leader: an active voter that is there and lacks least."""
    lags = {
        id_: lag
        for id_ in members.voters
        if id_ != seen.leader
        and members.may_lead(id_)
        and id_ in known
        and known[id_].standing is NodeStanding.ACTIVE
        and seen.answers(id_)
        and (lag := seen.lag(id_)) is not None
        and lag <= PROMOTE_LAG_MAX
    }
    return min(lags, key=lambda id_: (lags[id_], id_), default=None)


def find_preferred(known: Mapping[NodeId, NodeRecord], members: Configuration, seen: Seen, area: Area) -> NodeId | None:
    """An heir that stands where the lead is wanted, if the leader does not."""
    there = {id_: node for id_, node in known.items() if area.holds(node.region, node.zone, node.rack)}
    return None if seen.leader in there else find_heir(there, members, seen)


def _is_ready(node: NodeRecord | None, seen: Seen) -> bool:
    """Whether a learner is to vote: it is there, and has nearly all."""
    if node is None or not seen.answers(node.id):
        return False
    lag = seen.lag(node.id)
    return lag is not None and lag <= PROMOTE_LAG_MAX


def takes_witness(full: int, witnesses: int) -> bool:
    """Whether so many voters of each kind have a use for one more witness: witnesses stay fewer than the half."""
    return witnesses + 1 < full


def _witnesses(members: Configuration, come: list[NodeId], leaving: set[NodeId]) -> list[NodeId]:
    """As many as may be."""
    there = len(set(members.witnesses) - leaving)
    full = len(set(members.voters) - leaving) - there
    return [id_ for before, id_ in enumerate(come, there) if takes_witness(full, before)]
