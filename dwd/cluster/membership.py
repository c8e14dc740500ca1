"""Reconciliation of Raft membership and leadership with the node records.

The leader makes one change at a time. The desired state is entirely in the records, so the next leader completes
whatever was interrupted. A refused change is reported and retried. A leader outside the preferred area transfers
leadership only after a node in that area has been eligible for a while, so a flapping node is never chosen.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.cluster.availability import Availability
from dwd.cluster.membership_plan import (
    MembershipStep,
    find_preferred,
    find_successor,
    is_available,
    placed_nodes,
    plan_step,
    seen_from,
)
from dwd.cluster.ports import PeerReachability, RaftGroup
from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.model.cluster import EVERYWHERE, Area, NodeAdminState
from dwd.model.errors import NotLeader, Refusal
from dwd.model.ids import NodeId
from dwd.model.topology import BrickAdminState
from dwd.raft.configuration import ChangeKind
from dwd.statemachine.schema.commands import CloseSession, PutNode
from dwd.statemachine.schema.records import NodeRecord
from dwd.storage.metadata.cas_retry import put
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup

_log = logging.getLogger("dwd.cluster")
_CHANGE_DESCRIPTIONS: Final = {
    ChangeKind.LEARNER: "becomes a learner",
    ChangeKind.VOTER: "becomes a voter",
    ChangeKind.WITNESS: "joins as a witness",
    ChangeKind.REMOVE: "leaves",
}
_IDLE_S: Final = 1.0
_BUSY_S: Final = 0.1  # poll interval while a learner catches up or a change is in progress
_TRANSFER_TIMEOUT_S: Final = 5.0  # timeout after which the transfer is retried
_ELIGIBLE_S: Final = 10.0  # also the minimum time between transfers, each of which stalls changes
_STEP_DOWN_S_MAX: Final = 1.2  # two election timeouts, by which time the others have elected a leader anyway


class Membership:
    """The leader task that applies membership changes."""

    def __init__(
        self,
        group: RaftGroup,
        reachability: PeerReachability,
        metadata: Metadata,
        before_growing: Callable[[], Awaitable[None]],
        lead_in: Area = EVERYWHERE,
        *,
        placement: Callable[[], frozenset[NodeId] | None],
    ) -> None:
        """Initialize the task.

        `before_growing` is awaited before the first other node becomes a member, after which no mount may cache as if
        it were alone. `placement` returns the nodes that are to be replicas, or None for all nodes; call `wake` when
        its result changes.
        """
        self._group = group
        self._reachability = reachability
        self._metadata = metadata
        self._before_growing = before_growing
        self._lead_in = lead_in
        self._placement = placement
        self._availability = Availability()
        self._ineligible_at = 0.0  # the last time there was no eligible preferred node
        self._wake = Wakeup()
        self.stepped = trio.Event()  # set and replaced after every step
        self.problem = ""  # why the membership cannot be changed, if anything blocks it

    def wake(self) -> None:
        """Signal that a node record has changed."""
        self._wake.set()

    async def run(self) -> None:
        """Apply membership changes until cancelled at the end of this node's leadership."""
        self._ineligible_at = trio.current_time()
        self._availability = Availability()
        await run_loop("membership", self._round)

    async def _round(self) -> None:
        busy = await self._try_step()
        stepped, self.stepped = self.stepped, trio.Event()
        stepped.set()
        await self._wake.wait_for_tick(_BUSY_S if busy else _IDLE_S)

    async def _try_step(self) -> bool:
        try:
            busy = await self.step()
        except Refusal as refusal:
            self.problem = f"the cluster membership cannot be changed now: {refusal}"
            return True
        self.problem = ""
        return busy

    async def step(self) -> bool:
        """Perform the next step and return whether more are expected soon. Raises Refusal if it must wait."""
        group = self._group
        if not (group.leads and group.members_settled):
            return True
        step = self._plan()
        if step.transfer_to is not None:
            await self.transfer_to(step.transfer_to)
        elif step.changes:
            if step.grows:
                await self._before_growing()
            group.change(step.changes)
            _log.info(
                "membership change: %s",
                ", ".join(f"node {change.node} {_CHANGE_DESCRIPTIONS[change.kind]}" for change in step.changes),
            )
        elif not step.gone and self._lead_in != EVERYWHERE:
            await self._move_to_preferred_area()
        for node in step.gone if self._placement() is None else ():  # only the root group changes node records
            await self._remove(node)
        has_vacancy = len(group.members.voters) < VOTERS_MAX
        return bool(step.changes or step.gone or (has_vacancy and group.members.learners))

    def _plan(self) -> MembershipStep:
        nodes, members = list(self._metadata.state.nodes()), self._group.members
        view, history = seen_from(self._group, self._reachability), self._availability
        history.observe(trio.current_time(), {n.id: is_available(n.id, members, view) for n in nodes if n.is_present})
        view = attrs.evolve(view, lost=history.lost, steady=history.steady)
        return plan_step(nodes, members, view, self._lead_in, self._placement())

    async def _move_to_preferred_area(self) -> None:
        group, now = self._group, trio.current_time()
        placed = placed_nodes(self._metadata.state.nodes(), self._placement())
        successor = find_preferred(placed, group.members, seen_from(group, self._reachability), self._lead_in)
        if successor is None:
            self._ineligible_at = now
        elif now - self._ineligible_at >= _ELIGIBLE_S:
            _log.info(
                "transferring leadership to node %d, which is in the preferred area %s",
                successor,
                "/".join(self._lead_in.labels),
            )
            await self.transfer_to(successor)
            self._ineligible_at = trio.current_time()

    async def transfer_to(self, voter: NodeId) -> bool:
        """Transfer leadership to a voter, and return whether that voter is now the leader.

        Nothing is attempted unless this node is the leader and the voter responds and may lead. A task that runs only
        while this node leads is cancelled by a successful transfer.
        """
        group = self._group
        if not (group.leads and group.members.may_lead(voter) and seen_from(group, self._reachability).answers(voter)):
            return group.leader == voter
        if voter != group.node_id:
            group.transfer(voter)
            with trio.move_on_after(_TRANSFER_TIMEOUT_S):
                while group.leader in {0, group.node_id}:
                    await group.changed.wait()
        return group.leader == voter

    async def step_down(self) -> None:
        """Transfer leadership before shutdown, if possible, so that peers need not wait for a timeout."""
        group = self._group
        known = {node.id: node for node in self._metadata.state.nodes()}
        successor = find_successor(known, group.members, seen_from(group, self._reachability)) if group.leads else None
        if successor is None:
            return
        with suppress(NotLeader), trio.move_on_after(_STEP_DOWN_S_MAX):
            group.transfer(successor)
            while group.leader != successor:
                await group.changed.wait()
            _log.info("node %d is now the leader", successor)

    async def _remove(self, node: NodeRecord) -> None:
        """Remove the bricks and session of a node that has left the group, then mark it as removed."""
        state = self._metadata.state
        for brick in list(state.bricks()):
            if brick.node == node.id and brick.admin_state is not BrickAdminState.REMOVED:
                gone = put(replace(brick, admin_state=BrickAdminState.REMOVED, note=f"node {node.name} was removed"))
                await self._metadata.perform(gone)
        for session, record in list(state.sessions()):
            if record.daemon and record.node == node.id:
                await self._metadata.perform(CloseSession(session))
        await self._metadata.perform(with_admin_state(node, NodeAdminState.REMOVED))


def with_admin_state(node: NodeRecord, admin_state: NodeAdminState) -> PutNode:
    """Return the command that sets the admin state of a node."""
    location = (node.address, node.region, node.zone, node.rack)
    return PutNode(node.id, node.name, *location, admin_state, node.witness, node.changed)
