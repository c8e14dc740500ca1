"""Which voters the node that leads can count on, and whether the group would do without some of them."""

from collections.abc import Collection, Sequence
from typing import Final

import attrs
import trio

from dwd.model.errors import NotLeader, QuorumAtRisk
from dwd.model.ids import NodeId
from dwd.namespace.records import NodeRecord
from dwd.namespace.state import State
from dwd.raft.configuration import Configuration
from dwd.services.cluster.cluster_ports import RaftGroup, Reach
from dwd.services.cluster.membership_plan import SILENCE_S_MAX

_SETTLING_S_MAX: Final = 1.0
_SETTLING_LOOK_S: Final = 0.02


@attrs.frozen
class RollCall:
    """Nothing is to be decided by it but behind call()."""

    group: RaftGroup
    reach: Reach
    state: State

    def check_quorum_without(self, node: NodeRecord) -> None:
        """Raises QuorumAtRisk."""
        members = self.group.members
        if not members.votes(node.id):
            return
        rest = [voter for voter in members.voters if voter != node.id]
        if not any(members.may_lead(voter) for voter in rest):
            raise QuorumAtRisk(f"node {node.name} is the last that can lead: join another first")
        if sum(voter in members.witnesses for voter in rest) > len(rest) // 2:
            raise QuorumAtRisk(f"without node {node.name} most voters would be witnesses: remove one of those first")
        for voters in deciding(members):
            self._check_majority("as it is", voters)
        self._check_majority(f"without node {node.name}", rest)

    def _check_majority(self, when: str, voters: Sequence[NodeId]) -> None:
        needed = majority(voters)
        if len(self._voting(voters)) < needed:
            raise QuorumAtRisk(
                f"{when}, the group has {len(voters)} voters and needs {needed} to decide anything, and "
                f"{self._missing(voters)}"
            )

    def without(self, stopped: set[NodeId]) -> tuple[int, int, int, list[str]]:
        """How many voters there are, are needed, and would be left; and why that would not do."""
        halves = [(half, self._voting(set(half) - stopped)) for half in deciding(self.group.members)]
        voters, left = min(halves, key=lambda both: len(both[1]) - majority(both[0]))
        needed = majority(voters)
        reasons = []
        if len(left) < needed:
            count = f"{len(left)} of {len(voters)} voters would be there, and {needed} are needed"
            reasons.append("; ".join(filter(None, (count, self._missing(set(voters) - stopped)))))
        elif not any(self.group.members.may_lead(voter) for voter in left):
            reasons.append("only witnesses would be left: nobody could lead")
        return len(voters), needed, len(left), reasons

    def answers(self, node: NodeId) -> bool:
        """Whether a member answers at this moment: it may hang, and keep its links."""
        return self.group.silence_s(node) <= SILENCE_S_MAX

    def _voting(self, voters: Collection[NodeId]) -> list[NodeId]:
        """Those that can be counted on: one that has lost part of its log answers, and has no vote (ADR 12)."""
        return [voter for voter in voters if self.answers(voter) and self.group.has_caught_up(voter)]

    def _missing(self, voters: Collection[NodeId]) -> str:
        """Who cannot be counted on, and why."""
        away = {voter for voter in voters if not self.answers(voter)}
        behind = set(voters) - away - set(self._voting(voters))
        return " and ".join(
            f"{len(nodes)} {why} ({', '.join(map(self.name, sorted(nodes)))})"
            for nodes, why in ((away, "cannot be reached"), (behind, "may have no vote for lack of the log"))
            if nodes
        )

    async def call(self) -> None:
        """Wait until each voter has spoken from now on, or counts as away: one may have died a moment ago.

        Raises:
            NotLeader: this node leads no more, and so hears none of them.
        """
        group, asked = self.group, trio.current_time()
        await self._let_settle()

        def is_in_doubt(voter: NodeId) -> bool:
            return trio.current_time() - asked < group.silence_s(voter) <= SILENCE_S_MAX

        while any(is_in_doubt(one) for half in deciding(group.members) for one in half):
            if not group.leads:
                raise NotLeader(f"node {group.node_id} leads no more: ask again")
            await trio.sleep(_SETTLING_LOOK_S)  # at most until SILENCE_S_MAX after it was asked

    async def _let_settle(self) -> None:
        """What an election or a change of voters leaves for a moment is no reason to say no."""
        group = self.group
        with trio.move_on_after(_SETTLING_S_MAX):
            while group.members.is_joint or not all(  # noqa: ASYNC110 - nobody tells how far a follower is
                group.has_caught_up(voter) for voter in group.members.voters if self.reach.is_heard(voter)
            ):
                await trio.sleep(_SETTLING_LOOK_S)

    def name(self, id_: NodeId) -> str:
        """What a node is called."""
        found = self.state.find_node(id_)
        return str(id_) if found is None else found.name


def deciding(members: Configuration) -> list[tuple[NodeId, ...]]:
    """The sets of voters of each of which a majority is needed: two, while voters change."""
    return [members.voters, members.outgoing] if members.is_joint else [members.voters]


def majority(voters: Collection[NodeId]) -> int:
    """So many of them decide."""
    return len(voters) // 2 + 1
