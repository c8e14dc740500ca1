"""The leader makes the group follow the nodes' records: learners, voters, those who leave, and who should not lead.

Rules: it runs on the leader, one change at a time; what a leader leaves half-way the next one finishes, for all that is
wanted stands in the records. A change that is refused is tried again, and said. A leader that does not stand
where the lead is wanted hands over when a node there has been fit for a while: one that comes and goes gets nothing.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from dwd.model.cluster import EVERYWHERE, Area, NodeStanding
from dwd.model.errors import NotLeader, Refusal
from dwd.model.ids import NodeId
from dwd.model.topology import Standing
from dwd.namespace.commands import CloseSession, PutNode
from dwd.namespace.records import NodeRecord
from dwd.raft.configuration import ChangeKind
from dwd.services.cluster.cluster_ports import RaftGroup, Reach
from dwd.services.cluster.membership_plan import Step, find_heir, find_preferred, plan_step, seen_from
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.record_changing import put
from dwd.services.timing.beats import until_next_beat

_log = logging.getLogger(__name__)
_WORDS: Final = {
    ChangeKind.LEARNER: "joins",
    ChangeKind.VOTER: "is to vote",
    ChangeKind.WITNESS: "joins as a witness",
    ChangeKind.REMOVE: "leaves",
}
_IDLE_S: Final = 1.0
_BUSY_S: Final = 0.1  # between looks at a learner that catches up, or at a change under way
_HAND_OVER_S_MAX: Final = 5.0  # then it is asked again
_FIT_S: Final = 10.0  # also between two attempts: changes wait during each
_STEP_DOWN_S_MAX: Final = 1.2  # two election time-outs: by then the others have elected somebody themselves


class Membership:
    """One task of the node that leads."""

    def __init__(
        self,
        group: RaftGroup,
        reach: Reach,
        metadata: Metadata,
        before_growing: Callable[[], Awaitable[None]],
        lead_in: Area = EVERYWHERE,
    ) -> None:
        """`before_growing` is awaited before the first other node becomes a member: nobody may cache alone any more."""
        self._group = group
        self._reach = reach
        self._metadata = metadata
        self._before_growing = before_growing
        self._lead_in = lead_in
        self._unfit_at = 0.0  # when there was last no node to prefer
        self._wake = trio.Event()
        self.stepped = trio.Event()  # set, and replaced, when something may have been done
        self.problem = ""  # what stands in the way

    def wake(self) -> None:
        """A record has changed."""
        self._wake.set()

    async def run(self) -> None:
        """Until cancelled: this node leads no more."""
        self._unfit_at = trio.current_time()
        while True:
            self._wake = trio.Event()
            busy = await self._step_or_say_why_not()
            stepped, self.stepped = self.stepped, trio.Event()
            stepped.set()
            with until_next_beat(_BUSY_S if busy else _IDLE_S):
                await self._wake.wait()

    async def _step_or_say_why_not(self) -> bool:
        try:
            busy = await self.step()
        except Refusal as refusal:
            self.problem = f"the group's members cannot be changed now: {refusal}"
            return True
        self.problem = ""
        return busy

    async def step(self) -> bool:
        """Do what is next; whether more is to be expected soon. Raises Refusal: not now."""
        group = self._group
        if not (group.leads and group.members_settled):
            return True
        step = self._plan()
        if step.hand_over_to is not None:
            await self._hand_over(step.hand_over_to)
        elif step.changes:
            if step.grows:
                await self._before_growing()
            group.change(step.changes)
            _log.info("members: %s", ", ".join(f"node {one.node} {_WORDS[one.kind]}" for one in step.changes))
        elif not step.gone and self._lead_in != EVERYWHERE:
            await self._prefer()
        for node in step.gone:
            await self._remove(node)
        return bool(step.changes or step.gone or group.members.learners)

    def _plan(self) -> Step:
        seen = seen_from(self._group, self._reach)
        return plan_step(self._metadata.state.nodes(), self._group.members, seen)

    async def _prefer(self) -> None:
        group, now = self._group, trio.current_time()
        known = {node.id: node for node in self._metadata.state.nodes()}
        heir = find_preferred(known, group.members, seen_from(group, self._reach), self._lead_in)
        if heir is None:
            self._unfit_at = now
        elif now - self._unfit_at >= _FIT_S:
            _log.info("node %d is to lead: it stands in %s", heir, "/".join(self._lead_in.labels))
            await self._hand_over(heir)
            self._unfit_at = trio.current_time()

    async def _hand_over(self, heir: NodeId) -> None:
        self._group.transfer(heir)
        with trio.move_on_after(_HAND_OVER_S_MAX):
            while self._group.leads:
                await self._group.changed.wait()

    async def step_down(self) -> None:
        """Let another lead, if one can: this node is about to stop, and nobody should have to find that out."""
        group = self._group
        known = {node.id: node for node in self._metadata.state.nodes()}
        heir = find_heir(known, group.members, seen_from(group, self._reach)) if group.leads else None
        if heir is None:
            return
        with suppress(NotLeader), trio.move_on_after(_STEP_DOWN_S_MAX):
            group.transfer(heir)
            while group.leader != heir:
                await group.changed.wait()
            _log.info("node %d leads now", heir)

    async def _remove(self, node: NodeRecord) -> None:
        """It is out of the group: forget its bricks and its session, and then say so."""
        state = self._metadata.state
        for brick in list(state.bricks()):
            if brick.node == node.id and brick.standing is not Standing.REMOVED:
                gone = put(replace(brick, standing=Standing.REMOVED, note=f"node {node.name} was removed"))
                await self._metadata.perform(gone)
        for session, record in list(state.sessions()):
            if record.daemon and record.node == node.id:
                await self._metadata.perform(CloseSession(session))
        await self._metadata.perform(with_standing(node, NodeStanding.REMOVED))


def with_standing(node: NodeRecord, standing: NodeStanding) -> PutNode:
    """The command that says how a node stands, of which this is the record."""
    place = (node.address, node.region, node.zone, node.rack)
    return PutNode(node.id, node.name, *place, standing, node.witness, node.changed)
