"""Pure choice of the nodes that vote in a group that has more members than voters.

Every set of voters has a cost, and a voter is replaced only if that lowers the cost. Replacements therefore end as long
as no node changes its state. The leader always remains a voter.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Mapping
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

import attrs

from dwd.model.cluster import Area, NodeAdminState
from dwd.model.ids import NodeId
from dwd.statemachine.schema.records import NodeRecord

VOTERS_MAX: Final = 5
WITNESSES_MAX: Final = VOTERS_MAX // 2


class Cost(NamedTuple):
    """The drawbacks of a set of voters, most important first."""

    lost: int
    displaced: int
    absent_witnesses: int  # a witness cannot be a learner, so it is useless unless it votes
    drained: int
    lacks_preferred: bool  # no voter can lead in the preferred area
    crowding: tuple[int, ...]  # the sum of the squared voter counts of all regions, of all zones and of all racks


def takes_witness(full: int, witnesses: int) -> bool:
    """Return whether one more witness may be added. Witnesses must remain fewer than half of the voters."""
    return witnesses + 1 < full and witnesses < WITNESSES_MAX


@attrs.frozen
class VoterChoice:
    """The facts on which the choice depends."""

    known: Mapping[NodeId, NodeRecord]
    leader: NodeId
    witnesses: AbstractSet[NodeId]  # whether they are members or not
    displaced: AbstractSet[NodeId]  # members outside the group's placement
    working: AbstractSet[NodeId]  # members that respond and have caught up
    lost: AbstractSet[NodeId]
    steady: AbstractSet[NodeId]
    lead_in: Area

    def limit(self, voters: AbstractSet[NodeId]) -> int:
        """Return the permitted number of voters. It is higher only in a group that already has too many witnesses."""
        return max(VOTERS_MAX, 2 * len(voters & self.witnesses) + 1)

    def cost(self, voters: AbstractSet[NodeId]) -> Cost:
        """Return the cost of a set of voters."""
        records = [self.known[id_] for id_ in voters if id_ in self.known]
        locations = [(node.region, node.zone, node.rack) for node in records]
        leaders = (node for node in records if not node.witness and node.admin_state is NodeAdminState.ACTIVE)
        return Cost(
            lost=len(voters & self.lost),
            displaced=len(voters & self.displaced),
            absent_witnesses=len(self.witnesses - self.displaced - voters),
            drained=sum(node.admin_state is not NodeAdminState.ACTIVE for node in records),
            lacks_preferred=not any(self.lead_in.holds(node.region, node.zone, node.rack) for node in leaders),
            crowding=tuple(
                sum(count**2 for count in Counter(location[:depth] for location in locations).values())
                for depth in (1, 2, 3)
            ),
        )

    def fill(self, voters: AbstractSet[NodeId], candidates: Collection[NodeId]) -> list[NodeId]:
        """Return the best candidates for the vacant voter slots."""
        chosen, remaining = set(voters), set(candidates)
        while remaining and len(chosen) < self.limit(chosen):
            _, best = min((self.cost(chosen | {id_}), id_) for id_ in remaining)
            chosen.add(best)
            remaining.remove(best)
        return sorted(chosen - voters)

    def surplus(self, voters: AbstractSet[NodeId]) -> NodeId | None:
        """Return the voter that a group with too many should give up now, if any."""
        if len(voters) <= self.limit(voters) or not voters <= self.working | self.lost:
            return None  # wait until it is known whether a silent voter returns
        removable = [id_ for id_ in self._replaceable(voters) if self.keeps_tolerance(voters, voters - {id_})]
        return min(removable, key=lambda id_: (self.cost(voters - {id_}), -id_), default=None)

    def replacement(self, voters: AbstractSet[NodeId], candidates: Collection[NodeId]) -> tuple[NodeId, NodeId] | None:
        """Return the candidate and the voter whose exchange lowers the cost most, if any may be exchanged now."""
        if len(voters) != self.limit(voters):
            return None
        distinct = {self._traits(id_): id_ for id_ in sorted(candidates, reverse=True)}  # the lowest ID wins a tie
        options = [
            (self.cost(voters - {old} | {new}), new, -old)
            for old in self._replaceable(voters)
            for new in distinct.values()
            if self._may_replace(voters, old, new)
        ]
        best = min(options, default=None)
        return None if best is None or best[0] >= self.cost(voters) else (best[1], NodeId(-best[2]))

    def _traits(self, id_: NodeId) -> Hashable:
        """Return all that the choice considers about a candidate. Most nodes of a rack are interchangeable."""
        if (node := self.known.get(id_)) is None:
            return id_
        sets = (self.witnesses, self.displaced, self.working, self.lost, self.steady)
        return node.region, node.zone, node.rack, node.witness, node.admin_state, *(id_ in nodes for nodes in sets)

    def keeps_tolerance(self, before: AbstractSet[NodeId], after: AbstractSet[NodeId]) -> bool:
        """Return whether the smaller set tolerates as many failures as before, or as many as its size allows."""
        return self._spare(after) >= min(self._spare(before), (len(after) - 1) // 2)

    def _spare(self, voters: AbstractSet[NodeId]) -> int:
        return len(voters & self.working) - (len(voters) // 2 + 1)

    def _replaceable(self, voters: AbstractSet[NodeId]) -> AbstractSet[NodeId]:
        return voters - {self.leader} - (self.witnesses - self.lost - self.displaced)

    def _may_replace(self, voters: AbstractSet[NodeId], old: NodeId, new: NodeId) -> bool:
        """Return whether an exchange is safe now. One that is not urgent waits until the group is stable."""
        remaining = voters - {old}
        is_stable = new in self.steady and voters <= self.working
        if new in self.witnesses:  # it receives the log only after the change
            allows_witness = takes_witness(len(remaining - self.witnesses), len(remaining & self.witnesses))
            return allows_witness and (is_stable or (new in self.steady and old in self.lost))
        is_drained = old in self.known and self.known[old].admin_state is not NodeAdminState.ACTIVE
        return new in self.working and (is_stable or is_drained or old in self.lost or old in self.displaced)
