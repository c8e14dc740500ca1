"""The leader's view of all replicas: their latest reports, and the request rates of partitions."""

from collections import Counter
from collections.abc import Callable
from typing import Final

import attrs
import msgspec
import trio

from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.core.load import NodeCapacity
from dwd.partitions.groups import Groups
from dwd.storage.files.reaper import holding_nodes
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.group_messages import Inspect, ReplicaReport

_WEIGHTS_MAX: Final = 4096
_RATE_WINDOW_S: Final = 2.0  # shorter windows give noisy rates


class NodeWeight(msgspec.Struct, frozen=True):
    """The document of a node whose weight is not 1."""

    weight: float


@attrs.frozen
class Requests:
    """Counts or rates of requests, by partition."""

    reads: Counter[int] = attrs.field(factory=Counter)
    writes: Counter[int] = attrs.field(factory=Counter)

    def copy(self) -> "Requests":
        """Return an independent copy."""
        return Requests(self.reads.copy(), self.writes.copy())

    def rates(self, earlier: "Requests", seconds: float) -> dict[int, tuple[float, float]]:
        """Return the reads and writes per second of the partitions that have had requests since `earlier`."""
        reads, writes = self.reads - earlier.reads, self.writes - earlier.writes
        return {
            partition: (reads[partition] / seconds, writes[partition] / seconds)
            for partition in reads.keys() | writes.keys()
        }


class Survey:
    """The result of the latest poll."""

    def __init__(self, metadata: Metadata, groups: Groups, is_connected: Callable[[NodeId], bool]) -> None:
        self._metadata = metadata
        self._groups = groups
        self._is_connected = is_connected
        self._polling = trio.Lock()
        self._counted: dict[tuple[int, NodeId], ReplicaReport] = {}  # unlike `reports`, it outlasts a failed poll
        self._window = (-_RATE_WINDOW_S, Requests())
        self.weights: Final = Documents(metadata, "node weights", NodeWeight, _WEIGHTS_MAX)
        self.reports: dict[int, dict[NodeId, ReplicaReport]] = {}  # by group, of the replicas that replied
        self.problems: dict[int, dict[NodeId, str]] = {}  # of the others
        self.totals: Final = Requests()
        self.rates: dict[int, tuple[float, float]] = {}

    def nodes(self) -> tuple[NodeCapacity, ...]:
        """Return the nodes that can run groups."""
        records = list(self._metadata.state.nodes())
        weights = {int(name): weight.weight for name, weight in self.weights.all().items()}
        if not records:
            return (
                NodeCapacity(
                    self._groups.node, "local", "", "", weights.get(self._groups.node, 1.0), is_available=True
                ),
            )
        return tuple(
            NodeCapacity(
                *(record.id, record.name, record.zone, record.rack, weights.get(record.id, 1.0)),
                is_available=record.admin_state is NodeAdminState.ACTIVE and self._is_connected(record.id),
            )
            for record in records
            if record.is_present and not record.witness
        )

    def leader_report(self, group: int) -> ReplicaReport | None:
        """Return the report of a group's leader, or None if none replied."""
        return next((report for report in self.reports.get(group, {}).values() if report.leader == report.node), None)

    def forget(self) -> None:
        """Drop everything, because this node is no longer the leader."""
        self.reports, self.problems, self.rates, self._counted = {}, {}, {}, {}

    async def poll(self) -> None:
        """Ask every replica for its report."""
        async with self._polling:
            wanted = {
                group: placement.running for group, placement in self._groups.placements().items() if placement.replicas
            }
            wanted[ROOT_GROUP] = self._root_replicas()
            reports: dict[int, dict[NodeId, ReplicaReport]] = {group: {} for group in sorted(wanted)}
            problems: dict[int, dict[NodeId, str]] = {group: {} for group in wanted}

            async def inspect(group: int, node: NodeId) -> None:
                try:
                    reports[group][node] = await self._groups.request(group, node, Inspect(), ReplicaReport)
                except DwError as failure:
                    problems[group][node] = str(failure)

            async with trio.open_nursery() as nursery:
                for group, nodes in wanted.items():
                    for node in nodes:
                        if self._is_connected(node):
                            nursery.start_soon(inspect, group, node)
                        else:
                            problems[group][node] = f"node {node} is unreachable"
            self.reports, self.problems = reports, problems
            self._count()

    def _root_replicas(self) -> tuple[NodeId, ...]:
        """Return the nodes that have something to report: all but the reachable learners without mounts."""
        own = self.reports.get(ROOT_GROUP, {}).get(self._groups.node)
        others = [node.id for node in self.nodes() if node.id != self._groups.node]
        learners = (
            own.learners if own else others if len(others) >= VOTERS_MAX else ()
        )  # a new leader asks itself first
        idle = set(learners) - holding_nodes(self._metadata.state) if learners else set()
        nodes = tuple(node.id for node in self.nodes() if node.id not in idle or not self._is_connected(node.id))
        return nodes or (self._groups.node,)

    def _count(self) -> None:
        for group, reports in self.reports.items():
            for node, report in reports.items():
                before, self._counted[group, node] = self._counted.get((group, node)), report
                if before is not None and before.pid == report.pid:
                    self.totals.reads.update(Counter(report.reads) - Counter(before.reads))
                    self.totals.writes.update(Counter(report.writes) - Counter(before.writes))
        self._counted = {key: report for key, report in self._counted.items() if key[0] in self.reports}
        now, (since, earlier) = trio.current_time(), self._window
        if now - since >= _RATE_WINDOW_S:
            self.rates, self._window = self.totals.rates(earlier, now - since), (now, self.totals.copy())
