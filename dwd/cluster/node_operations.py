"""Admin operations on nodes: list, drain, undrain, remove and leadership transfer.

The leader serves these. All checks run before anything changes. An operation that has started is stored in the node
records, and any later leader completes it (see `dwd.cluster.membership`).
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.cluster.membership import Membership, with_admin_state
from dwd.cluster.membership_plan import find_successor, seen_from
from dwd.cluster.ports import PeerReachability, RaftGroup
from dwd.cluster.quorum_check import QuorumCheck, deciding, majority
from dwd.model.cluster import NodeAdminState
from dwd.model.display import shown_bytes
from dwd.model.errors import BrickInUse, NothingToDo, NotLeader, NotSafe, Overloaded, QuorumAtRisk, UnknownNode
from dwd.model.ids import BrickId, NodeId
from dwd.model.topology import BrickAdminState
from dwd.model.units import NS_PER_S
from dwd.placement.balance import Shortfall
from dwd.placement.loss_analysis import SegmentCondition
from dwd.placement.rendezvous import Candidate
from dwd.statemachine.schema.commands import PutBrick, PutNode
from dwd.statemachine.schema.records import BrickRecord, NodeRecord
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.reprobe import confirm
from dwd.storage.maintenance.brick_checks import LossCost, worst
from dwd.storage.maintenance.loss_impact import (
    BadShards,
    ImpactSummary,
    ShardUsage,
    held_on,
    shortfall_of,
    summarize_loss,
)
from dwd.storage.maintenance.other_groups import OtherGroups
from dwd.storage.metadata.cas_retry import change_record, put
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews
from dwd.storage.segments.diagnosis import candidates
from dwd.wire.admin.cluster import (
    NodeAdminStateName,
    NodeListReport,
    NodeReport,
    NodeRow,
    OkToStopReport,
    RoleName,
    TransferReport,
)

DRAINED_WITH_NODE: Final = "its node is drained"  # stored brick note; undrain reactivates the bricks that have it
_REMOVAL_IN_PROGRESS: Final = "the removal is still in progress; the leader will complete it"
_REMOVAL_S_MAX: Final = 30.0  # after this timeout the reply says that the removal is still in progress
_TRANSFER_S_MAX: Final = 10.0
_ADMIN_STATE_NAMES: Final[dict[NodeAdminState, NodeAdminStateName]] = {
    NodeAdminState.ACTIVE: "active",
    NodeAdminState.DRAINING: "draining",
    NodeAdminState.LEAVING: "leaving",
    NodeAdminState.REMOVED: "removed",
}


@attrs.define(eq=False)
class NodeOperations:
    """The admin operations on nodes. Every node has an instance, but only the leader's is authoritative."""

    group: RaftGroup
    reachability: PeerReachability
    metadata: Metadata
    bricks: Bricks
    snapshots: ReadViews
    bad_shards: Callable[[], Awaitable[BadShards]]
    membership: Membership
    wake_rebalancer: Callable[[], None]
    redial: Callable[[NodeId], Awaitable[None]]
    _other_groups: Callable[[], OtherGroups]
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def others(self) -> OtherGroups:
        """The other groups, whose data the safety checks must also cover."""
        return self._other_groups()

    @property
    def _quorum(self) -> QuorumCheck:
        return QuorumCheck(self.group, self.reachability, self.metadata.state)

    @asynccontextmanager
    async def _serialized(self) -> AsyncIterator[None]:
        """Serialize changes, because two changes may each be safe alone but unsafe together.

        Raises NotLeader if leadership was lost while waiting.
        """
        async with self._lock:
            if not self.group.leads:
                raise NotLeader(f"node {self.group.node_id} is no longer the leader: try again")
            yield

    # ---- ls ----

    def show(self) -> NodeListReport:
        """List every node that has not been removed."""
        group = self.group
        return NodeListReport(
            leader=group.leader or None,
            answered_by=group.node_id,
            term=group.term,
            commit=group.committed,
            applied=group.applied,
            changing=not group.members_settled,
            nodes=tuple(self._row(node) for node in self.metadata.state.nodes() if node.is_present),
            problem=self.membership.problem,
        )

    def _row(self, node: NodeRecord) -> NodeRow:
        leading = node.id == self.group.node_id and self.group.leads
        return NodeRow(
            id=node.id,
            name=node.name,
            address=node.address,
            region=node.region,
            zone=node.zone,
            rack=node.rack,
            standing=_ADMIN_STATE_NAMES[node.admin_state],
            role=self._role(node.id),
            connected=self._quorum.answers(node.id) if self.group.leads else self.reachability.is_connected(node.id),
            lag=0 if leading else self.group.lag(node.id),
            bricks=len(self._bricks_of(node)),
            since=node.since // NS_PER_S,
        )

    def _role(self, node: NodeId) -> RoleName:
        members = self.group.members
        if node in members.witnesses:
            return "witness"  # even while it is briefly the leader to hand over its log
        if node == self.group.leader:
            return "leader"
        if members.votes(node):
            return "voter"
        return "learner" if node in members.members else "none"

    # ---- drain, undrain ----

    async def drain(self, name: str, *, force: bool, dry_run: bool) -> NodeReport:
        """Start moving all shards and the leadership off a node.

        Raises:
            UnknownNode: there is no such node.
            NotSafe: its shards cannot be placed elsewhere.
        """
        await confirm(self.bricks)
        async with self._serialized():
            return await self._drain(self._node(name), force=force, dry_run=dry_run)

    async def _drain(self, node: NodeRecord, *, force: bool, dry_run: bool) -> NodeReport:
        own = self._bricks_of(node)
        numbers = {brick.id for brick in own}
        is_last = not any(candidate.weight > 0 and candidate.brick not in numbers for candidate in self._targets())
        needs_disks = bool(own) and self.bricks.in_service.bucket is None  # otherwise its data moves to the bucket
        shortfall = await self.others.shortfall(numbers, lambda: self.shortfall(numbers)) if needs_disks else None
        warning = _drain_warning(node, shortfall, is_last=needs_disks and is_last)
        if warning and not force:
            raise NotSafe(warning)
        if not dry_run:
            await self._set_node_state(node, NodeAdminState.DRAINING)
            for brick in own:
                if brick.admin_state is BrickAdminState.ACTIVE:
                    await self._set_brick_state(brick, BrickAdminState.DRAINING, DRAINED_WITH_NODE)
            await self._commit_and_wake()
        return self._report(node, own, dry_run=dry_run, warning=warning)

    def _targets(self) -> list[Candidate]:
        """Return the bricks that may receive shards. An election can interrupt a drain before it reaches its bricks."""
        nodes = [node for node in self.metadata.state.nodes() if node.admin_state is NodeAdminState.DRAINING]
        draining = {brick.id for node in nodes for brick in self._bricks_of(node)}
        known = candidates(self.bricks, within_reserve=True)
        return [attrs.evolve(target, weight=0.0) if target.brick in draining else target for target in known]

    async def shortfall(self, numbers: Collection[BrickId]) -> Shortfall | None:
        """Return why this group's shards cannot be moved off these bricks, or None if they can."""
        known = self._targets()
        return await self.snapshots.request(lambda state, _: shortfall_of(state, numbers, known))

    async def undrain(self, name: str) -> NodeReport:
        """Return a draining node to service. Raises UnknownNode, NothingToDo."""
        async with self._serialized():
            return await self._undrain(self._node(name))

    async def _undrain(self, node: NodeRecord) -> NodeReport:
        if node.admin_state is not NodeAdminState.DRAINING:
            raise NothingToDo(f"node {node.name} is not draining: it is {_ADMIN_STATE_NAMES[node.admin_state]}")
        reactivated = [brick for brick in self._bricks_of(node) if brick.note == DRAINED_WITH_NODE]
        for brick in reactivated:
            await self._set_brick_state(brick, BrickAdminState.ACTIVE, "")
        await self._set_node_state(node, NodeAdminState.ACTIVE)  # last, so that the next leader can repeat the command
        await self._commit_and_wake()
        return self._report(node, reactivated, dry_run=False)

    def undrained(self, name: str) -> NodeReport | None:
        """Return the result of an `undrain` whose reply an election has lost, or None if the node is being removed."""
        node = self._node(name)
        if node.admin_state > NodeAdminState.DRAINING:
            return None
        return replace(self._report(node, (), dry_run=False), standing="active")  # this replica may lag

    async def _set_node_state(self, node: NodeRecord, admin_state: NodeAdminState) -> None:
        def decide() -> PutNode:
            return with_admin_state(self.metadata.state.find_node(node.id) or node, admin_state)

        await change_record(self.metadata, decide)

    async def _set_brick_state(self, brick: BrickRecord, admin_state: BrickAdminState, note: str) -> None:
        def decide() -> PutBrick:
            current = self.metadata.state.find_brick(brick.id) or brick
            return put(replace(current, admin_state=admin_state, note=note))

        await change_record(self.metadata, decide)

    async def _commit_and_wake(self) -> None:
        await self.metadata.barrier()
        self.membership.wake()
        self.wake_rebalancer()

    # ---- remove ----

    async def remove(self, name: str, *, force: bool, dry_run: bool) -> NodeReport:
        """Remove a node from the cluster.

        Raises:
            UnknownNode: there is no such node.
            QuorumAtRisk: the remaining nodes would have no quorum.
            BrickInUse: its bricks hold shards or are in service.
            NotSafe: the node is online, and removing it would lose data.
            NotLeader: the node was the leader and has stepped down; retry at the new leader.
        """
        async with self._serialized():
            return await self._remove(self._node(name), force=force, dry_run=dry_run)

    async def _remove(self, node: NodeRecord, *, force: bool, dry_run: bool) -> NodeReport:
        if force and node.admin_state is not NodeAdminState.LEAVING:
            await self.redial(node.id)  # the only copy of some data is given up only if the node is offline
        await self._quorum.call()
        self._quorum.check_quorum_without(node)
        own = self._bricks_of(node)
        numbers = {brick.id for brick in own}
        if problems := await self.others.quorum_problems([node.id]):
            raise QuorumAtRisk(
                f"node {node.name} cannot be removed: {'; '.join(problems)}; bring the other nodes back, or join "
                "another node and drain this one, which moves its replicas"
            )
        if not force:
            await self.others.wait_for_writes()
        held, exposed = await self._loss(numbers)
        if node.admin_state is not NodeAdminState.LEAVING:
            _check_held(node, held, exposed, is_online=self.reachability.is_connected(node.id))
            if not force:
                _check_empty(node, own if self.bricks.in_service.bucket is None else (), held, exposed)
        if not dry_run:
            await self._step_down_if_leader(node)
            await self._set_node_state(node, NodeAdminState.LEAVING)
            await self._commit_and_wake()
            await self._wait_removed(node.id)
        current = self.metadata.state.find_node(node.id) or node
        in_progress = not dry_run and current.is_present
        warning = _REMOVAL_IN_PROGRESS if in_progress else ""
        return self._report(current, own, dry_run=dry_run, warning=warning, exposed=exposed)

    def own_removal(self, name: str) -> NodeReport | None:
        """Return the result of `remove` if this node is the one removed; it is disconnected before the reply."""
        own = self.metadata.state.find_node(self.group.node_id)
        if own is None or name not in {own.name, str(own.id)} or own.admin_state < NodeAdminState.LEAVING:
            return None
        return self._report(
            own, self._bricks_of(own), dry_run=False, warning=_REMOVAL_IN_PROGRESS if own.is_present else ""
        )

    async def _step_down_if_leader(self, node: NodeRecord) -> None:
        """Transfer leadership if the node to remove is the leader. Raises NotLeader, QuorumAtRisk."""
        if node.id == self.group.node_id:
            await self.transfer("")
            raise NotLeader(f"node {node.name} has stepped down as leader: try again so that the new leader removes it")

    async def _wait_removed(self, node: NodeId) -> None:
        with trio.move_on_after(_REMOVAL_S_MAX):
            while (found := self.metadata.state.find_node(node)) is not None and found.is_present:
                await self.membership.stepped.wait()

    async def _loss(self, numbers: Collection[BrickId]) -> tuple[ShardUsage, ImpactSummary]:
        cost = await self.others.node_loss(numbers, lambda: self.loss(numbers))
        return cost.held, cost.exposed

    async def loss(self, numbers: Collection[BrickId]) -> LossCost:
        """Return what this group has on these bricks, and the impact of losing them on top of the current failures."""
        await confirm(self.bricks, but=numbers)
        gone = {*numbers, *self._absent()}
        bad = await self.bad_shards()

        def count(state: State, heartbeat: QueryProgressCallback) -> LossCost:
            usages = [held for brick, held in held_on(state, heartbeat).items() if brick in numbers]
            held = ShardUsage(sum(usage.shards for usage in usages), sum(usage.bytes for usage in usages))
            return LossCost(
                held,
                summarize_loss(state, gone, bad, bad, heartbeat),
            )

        return await self.snapshots.request(count)

    def _absent(self) -> set[BrickId]:
        online = self.bricks.online()
        return {record.id for record in self.metadata.state.bricks() if record.id not in online}

    # ---- transfer, ok-to-stop ----

    async def transfer(self, name: str) -> TransferReport:
        """Transfer leadership to another node.

        Raises:
            UnknownNode, NothingToDo, QuorumAtRisk: the target is unknown, is already the leader or cannot become it.
            Overloaded: the target did not become the leader in time.
        """
        group = self.group
        target = self._node(name).id if name else self._successor()
        if target == group.node_id:
            raise NothingToDo(f"node {self._quorum.name(target)} is already the leader")
        if not group.members.may_lead(target):
            raise QuorumAtRisk(
                f"node {self._quorum.name(target)} cannot become the leader: it is a {self._role(target)}"
            )
        if not self._quorum.answers(target):
            raise QuorumAtRisk(f"node {self._quorum.name(target)} cannot be reached")
        group.transfer(target)
        with trio.move_on_after(_TRANSFER_S_MAX):
            while group.leader != target:
                await group.changed.wait()
        if group.leader != target:
            raise Overloaded(
                f"node {self._quorum.name(target)} did not become the leader within {_TRANSFER_S_MAX:.0f} s"
            )
        return TransferReport(leader=target, name=self._quorum.name(target), term=group.term)

    def transferred(self, name: str, before: NodeId) -> TransferReport | None:
        """Return the result of `transfer` if it succeeded; a forwarding node may see that before the reply."""
        leader = self.group.leader
        if not before or leader in {0, before} or name not in {"", self._quorum.name(leader), str(leader)}:
            return None
        return TransferReport(leader=leader, name=self._quorum.name(leader), term=self.group.term)

    def _successor(self) -> NodeId:
        view = seen_from(self.group, self.reachability)
        known = {node.id: node for node in self.metadata.state.nodes()}
        successor = find_successor(known, self.group.members, view)
        if successor is None:
            raise QuorumAtRisk("no other node can become the leader: none is active, reachable and up to date")
        return successor

    async def ok_to_stop(self, names: Collection[str]) -> OkToStopReport:
        """Report whether these nodes can safely be stopped at the same time. Raises UnknownNode."""
        nodes = [self._node(name) for name in names]
        stopped = {node.id for node in nodes}
        await self._quorum.call()
        voters, needed, left, reasons = self._quorum.without(stopped)
        numbers = {brick.id for node in nodes for brick in self._bricks_of(node)}
        try:
            reasons += await self.others.quorum_problems(stopped)
            _, exposed = await self._loss(numbers)
        except NotSafe as unknown:
            reasons.append(str(unknown))
            exposed = (await self.loss(numbers)).exposed
        unreadable = exposed.segments(SegmentCondition.UNREADABLE)
        if unreadable:
            reasons.append(f"{unreadable} segments would be unreadable ({worst(exposed)})")
        return OkToStopReport(
            ok=not reasons,
            nodes=tuple(sorted(stopped)),
            voters=voters,
            needed=needed,
            left=left,
            unreadable=unreadable,
            zero_margin=exposed.segments(SegmentCondition.ZERO_MARGIN),
            reasons=tuple(reasons),
        )

    async def quorum_problems(self, stopped: Collection[NodeId]) -> list[str]:
        """Return why this group would have no quorum without these nodes. Raises NotLeader."""
        if not self.group.leads:
            raise NotLeader(f"node {self.group.node_id} is no longer the leader: try again")
        await self._quorum.call()
        return self._quorum.without(set(stopped))[-1]

    def spare_voters(self, lost: Collection[NodeId]) -> int | None:
        """Return how many more voters may fail besides `lost` and unreachable ones; None if none is missing."""
        halves = deciding(self.group.members)
        voters = {voter for half in halves for voter in half}
        left = {
            node
            for node in voters.difference(lost)
            if node == self.group.node_id or self.reachability.is_connected(node)
        }
        return None if left == voters else min(len(left.intersection(half)) - majority(half) for half in halves)

    # ---- helpers ----

    def _node(self, name: str) -> NodeRecord:
        """Return the node with this name or id. Raises UnknownNode."""
        present = [node for node in self.metadata.state.nodes() if node.is_present]
        named = [node for node in present if node.name == name] or [node for node in present if str(node.id) == name]
        if not named:
            known = ", ".join(f"{node.name} ({node.id})" for node in present)
            raise UnknownNode(
                f"there is no node {name!r}; known nodes: {known or 'none (this volume is on one machine)'}"
            )
        return named[0]

    def _bricks_of(self, node: NodeRecord) -> list[BrickRecord]:
        bricks = self.metadata.state.bricks()
        return [brick for brick in bricks if brick.node == node.id and brick.admin_state is not BrickAdminState.REMOVED]

    def _report(
        self,
        node: NodeRecord,
        bricks: Collection[BrickRecord],
        *,
        dry_run: bool,
        warning: str = "",
        exposed: ImpactSummary | None = None,
    ) -> NodeReport:
        current = self.metadata.state.find_node(node.id) or node
        return NodeReport(
            id=node.id,
            name=node.name,
            standing=_ADMIN_STATE_NAMES[current.admin_state],
            dry_run=dry_run,
            bricks=tuple(brick.id for brick in bricks),
            warning=warning,
            exposed=() if exposed is None else exposed.rows,
        )


def _drain_warning(node: NodeRecord, shortfall: Shortfall | None, *, is_last: bool) -> str:
    if is_last:
        return f"node {node.name} has the last writable bricks: first join a node or add a brick elsewhere"
    return "" if shortfall is None else f"node {node.name} cannot be drained: {shortfall.reason}"


def _check_held(node: NodeRecord, held: ShardUsage, exposed: ImpactSummary, *, is_online: bool) -> None:
    """Raise NotSafe if removing an online node would lose data. `force` does not override this."""
    unreadable = exposed.segments(SegmentCondition.UNREADABLE)
    if is_online and held.shards and unreadable:
        raise NotSafe(
            f"{unreadable} segments would be unreadable without node {node.name} ({worst(exposed)}), and it is "
            f"online: drain it first (dwd node drain {node.name}) to avoid data loss"
        )


def _check_empty(node: NodeRecord, bricks: Collection[BrickRecord], held: ShardUsage, exposed: ImpactSummary) -> None:
    """Raise BrickInUse if the node's bricks hold shards or are in service."""
    if held.shards:
        raise BrickInUse(
            f"the bricks of node {node.name} hold {held.shards} shards ({shown_bytes(held.bytes)}): drain it first "
            f"(dwd node drain {node.name}); without them {worst(exposed)}"
        )
    if any(brick.admin_state is BrickAdminState.ACTIVE for brick in bricks):
        raise BrickInUse(
            f"the bricks of node {node.name} are in service and may receive writes at any time: drain it first "
            f"(dwd node drain {node.name})"
        )
