"""The root leader's control of the other groups: their creation, replicas and configuration, and moves between them.

The desired state is entirely in the root group's log, so the next leader completes whatever was interrupted.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from dwd.cluster.availability import Availability
from dwd.cluster.ports import RaftGroup
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import DwError, NamespaceRefusal, Overloaded, Refusal, Stalled
from dwd.model.ids import NodeId
from dwd.model.limits import PARTITION_GROUPS_MAX
from dwd.model.partition_ids import GROUP_IDS_END, ROOT_GROUP, first_index
from dwd.partitions.core import directory
from dwd.partitions.core.directory import REPLICAS, GroupPlacement
from dwd.partitions.core.group_placement import choose_replicas
from dwd.partitions.groups import CONNECTIONS_PER_REPLICA, Groups
from dwd.partitions.mover import MoveProgress, Mover
from dwd.partitions.survey import Survey
from dwd.statemachine.schema.partition_commands import RemovePartitionStub
from dwd.statemachine.schema.partition_table import Residency
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import map_concurrently
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.group_messages import Applied, Apply, Inspect, ReplicaReport, TransferLeadership

_log = logging.getLogger("dwd.partitions")
_IDLE_S: Final = 3.0
_BUSY_S: Final = 0.1  # while an operation waits for a group
_START_S_MAX: Final = 60.0
_REPLICA_S_MAX: Final = 3600.0  # a new replica first receives the group's whole state
_LEADER_S_MAX: Final = 20.0


class Controller:
    """A leader task of the root group. Its operations run one at a time."""

    def __init__(self, metadata: Metadata, raft: RaftGroup, groups: Groups, survey: Survey) -> None:
        self._metadata = metadata
        self._raft = raft
        self._groups = groups
        self._survey = survey
        self._mover = Mover(metadata, groups, groups.upload_checkpoint)
        self._operating = trio.Lock()
        self._availability = Availability()
        self._wake, self._reconciled = Wakeup(), trio.Event()
        self._waiters = 0
        self.problems: dict[int, str] = {}  # by group: why its latest reconciliation failed

    def wake(self) -> None:
        """Signal that nodes, bricks or groups have changed."""
        self._wake.set()

    async def run(self) -> None:
        """Reconcile until cancelled at the end of this node's leadership."""
        self._availability = Availability()
        try:
            await run_loop("group-controller", self._reconcile_and_wait)
        finally:
            self._survey.forget()
            self.problems = {}

    async def _reconcile_and_wait(self) -> None:
        if not self._metadata.state.partitions.in_use:
            await self._wake.wait()
            return
        await self.reconcile()
        await self._wake.wait_for_tick(_BUSY_S if self._waiters else _IDLE_S)

    async def reconcile(self) -> None:
        """Poll all replicas, and take the next step for each group that is not as it should be."""
        done, self._reconciled = self._reconciled, trio.Event()
        await self._survey.poll()
        self._groups.close_unused()
        running = [group for group, placement in self._groups.placements().items() if placement.replicas]
        available = {node.id: node.is_available for node in self._survey.nodes()}
        self._availability.observe(trio.current_time(), available)
        problems: dict[int, str] = {}

        async def attempt(group: int, step: Callable[[], Awaitable[object]]) -> None:
            try:
                await step()
            except DwError as failure:
                problems[group] = str(failure)

        async with trio.open_nursery() as nursery:
            for group in running:
                nursery.start_soon(attempt, group, partial(self._reconcile_group, group))
        if not self._operating.locked():
            async with self._operating:
                table = self._metadata.state.partitions
                for record in [table.by_id[partition_id] for partition_id in sorted(table.moving)]:
                    await attempt(record.target, partial(self._mover.resolve, record))
                for group in running:
                    await attempt(group, partial(self._end_if_unused, group))
        self.problems = problems
        done.set()

    async def _change(self, group: int, change: Callable[[GroupPlacement], GroupPlacement]) -> None:
        await self._groups.documents.update(
            str(group), lambda placement: None if placement is None else change(placement)
        )

    async def _reconcile_group(self, group: int) -> None:
        report, state = self._survey.leader_report(group), self._metadata.state
        if report is None or not report.is_serving:
            return  # without a leader, a new replica could not join
        placement = self._groups.placements()[group]
        is_configured = report.configured == directory.digest(state, placement.replicas)
        drained = {node.id for node in state.nodes() if node.admin_state is not NodeAdminState.ACTIVE}
        nodes, unwanted = self._survey.nodes(), frozenset(drained | self._availability.lost)

        def next_placement(group_placement: GroupPlacement) -> GroupPlacement:
            if is_configured and group_placement == placement and _has_converged(group_placement, report):
                group_placement = replace(group_placement, leaving=())
            return (
                directory.repaired(group, replace(group_placement, founded=True), nodes, unwanted)
                if group_placement.replicas
                else group_placement
            )

        if next_placement(placement) != placement:
            await self._change(group, next_placement)
        placement = self._groups.placements()[group]
        if placement.replicas and report.configured != directory.digest(state, placement.replicas):
            command = directory.configuration(state, self._raft.applied, group, placement.replicas)
            await self._groups.request(group, report.node, Apply(command), Applied)
        await self._mover.cancel_leftovers(
            group, [partition for partition in report.unsettled if partition.residency is Residency.IMPORTING]
        )
        for record in filter(None, map(state.partitions.by_id.get, report.removed)):
            if not record.removed and record.group == group:  # a mount failed between the two steps of rmdir
                await self._metadata.perform(RemovePartitionStub(record.root))

    async def _end_if_unused(self, group: int) -> None:
        """End a group that has no partition and no data, as after a failed split."""
        records = self._metadata.state.partitions.by_id.values()
        if any(record.target == group or (record.group == group and not record.removed) for record in records):
            return
        if self._groups.placements()[group].founded and any(record.group == group for record in records):
            report = await self._groups.request(group, await self._groups.pick(group), Inspect(), ReplicaReport)
            if report.inodes > 1 or report.has_segments or not report.is_serving:
                return  # files of removed partitions are open, in snapshots, or being deleted
        if self._groups.placements()[group].founded:
            await self._upload_all(group)  # another group's next checkpoint may wait for it
        _log.info("group %d has no partitions and is being stopped", group)
        await self._change(group, lambda placement: replace(placement, replicas=(), leaving=()))

    async def _upload_all(self, group: int) -> None:
        """Wait until the bucket, if there is one, has a checkpoint of a group's whole log. Raises DwError."""
        await self._groups.upload_checkpoint(group, first_index(group + 1))

    async def _until(
        self, group: int, is_done: Callable[[ReplicaReport], bool], seconds: float, description: str
    ) -> None:
        self._waiters += 1
        try:
            with trio.move_on_after(seconds):
                while (report := self._survey.leader_report(group)) is None or not is_done(report):
                    self.wake()
                    await self._reconciled.wait()
                    await trio.sleep(_BUSY_S)
                return
        finally:
            self._waiters -= 1
        causes = [*self._survey.problems.get(group, {}).values(), self.problems.get(group, "")]
        cause = "; ".join(filter(None, causes)) or "see dwd.log on its nodes"
        raise Stalled(f"group {group} has not {description} within {seconds:.0f} s: {cause}")

    def _has_its_replicas(self, group: int, report: ReplicaReport) -> bool:
        placement = self._groups.placements()[group]
        return placement.founded and not placement.leaving and _has_converged(placement, report)

    def plan_group(self, replicas: Sequence[NodeId] = ()) -> tuple[int, tuple[NodeId, ...]]:
        """Return the id and the replicas of the next group. Raises Refusal."""
        placements, nodes = self._groups.placements(), self._survey.nodes()
        group = max(placements, default=ROOT_GROUP) + 1
        if (
            sum(bool(placement.replicas) for placement in placements.values()) + 1 >= PARTITION_GROUPS_MAX
            or group >= GROUP_IDS_END
        ):
            raise Refusal(
                f"the volume has {PARTITION_GROUPS_MAX} groups, which is the limit; use `dwd partition move --group`"
            )
        chosen = choose_replicas(group, nodes, REPLICAS, replicas)
        if len(chosen) < min(REPLICAS, len(nodes)) or not {node.id for node in nodes if node.is_available} >= set(
            chosen
        ):
            raise Refusal(f"a group needs {min(REPLICAS, len(nodes))} active, reachable nodes; see `dwd node ls`")
        return group, chosen

    async def split(self, partitions: Sequence[int], replicas: Sequence[NodeId], progress: MoveProgress) -> int:
        """Move partitions to a new group, and return its id. Raises DwError."""
        async with self._operating:
            group, chosen = self.plan_group(replicas)

            def create(known: GroupPlacement | None) -> GroupPlacement:
                if known is not None:
                    raise Overloaded(f"group {group} was created meanwhile; try again")
                return GroupPlacement(chosen)

            progress.stage = f"starting group {group}"
            await self._groups.documents.update(str(group), create)
            await self._until(group, partial(self._has_its_replicas, group), _START_S_MAX, "started")
            await self._move_all(partitions, group, progress)
            return group

    async def move_to_group(self, partitions: Sequence[int], group: int, progress: MoveProgress) -> None:
        """Move partitions to an existing group. Raises DwError."""
        async with self._operating:
            if group not in self._groups.running():
                raise Refusal(f"there is no group {group}; see `dwd partition ls`")
            await self._move_all(partitions, group, progress)

    async def _move_all(self, partitions: Sequence[int], group: int, progress: MoveProgress) -> None:
        """Move several partitions at a time, so that their steps share log writes."""
        await self._until(group, partial(self._may_receive, group, set(partitions)), _START_S_MAX, "become ready")

        async def move(partition: int) -> None:
            try:
                await self._mover.move(partition, group, progress)
            except NamespaceRefusal as refusal:
                raise Overloaded(
                    f"partition {partition} was not moved, because it was removed or another operation interfered "
                    f"({refusal}); see `dwd partition ls`, and try again"
                ) from refusal

        await map_concurrently(partitions, move, CONNECTIONS_PER_REPLICA)
        try:
            await self._upload_all(group)
        except DwError as failure:
            _log.warning("group %d has its new partitions, and will upload a checkpoint later: %s", group, failure)

    def _may_receive(self, group: int, partitions: set[int], report: ReplicaReport) -> bool:
        """Return whether a group knows the current bricks, and has purged what a canceled move left."""
        current = directory.digest(self._metadata.state, self._groups.placements()[group].replicas)
        return report.configured == current and all(record.id not in partitions for record in report.unsettled)

    async def move_replica(self, group: int, source: NodeId, target: NodeId) -> None:
        """Replace a replica of a group other than the root group, and wait until it votes. Raises DwError."""

        def change(placement: GroupPlacement) -> GroupPlacement:
            if source not in placement.replicas or target in placement.replicas:
                raise Refusal(f"the replicas of group {group} have changed meanwhile; see `dwd partition ls`")
            return directory.with_replicas(
                placement, [target if node == source else node for node in placement.replicas]
            )

        async with self._operating:
            await self._change(group, change)
            await self._until(group, partial(self._has_its_replicas, group), _REPLICA_S_MAX, "moved its replica")

    async def move_leader(self, group: int, node: NodeId) -> None:
        """Make a voter the leader of a group. For the root group, this ends the caller's task. Raises DwError."""
        async with self._operating:
            await self._groups.request(group, await self._groups.pick(group), TransferLeadership(node), Applied)
            await self._until(group, lambda report: report.node == node, _LEADER_S_MAX, "changed its leader")


def _has_converged(placement: GroupPlacement, report: ReplicaReport) -> bool:
    return report.is_serving and set(report.voters) == set(placement.replicas) and not report.learners
