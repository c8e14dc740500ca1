"""The overview of a node and its volume, with the last hour of history.

It reads only memory and neither blocks nor takes locks. The history uses the same counters as the metrics endpoint.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

import attrs
import msgspec
import trio

from dwd.cluster.node_operations import NodeOperations
from dwd.cluster.voter_choice import VOTERS_MAX
from dwd.model.buckets import BUCKET_MODE, is_bucket
from dwd.model.cluster_version import NEWEST
from dwd.model.units import NS_PER_S
from dwd.monitoring.health import Health
from dwd.monitoring.history import SAMPLE_S, CounterSnapshot, History
from dwd.monitoring.status import StatusService, shown_scrub
from dwd.ports import WallClock
from dwd.storage.files.reaper import holding_nodes
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.maintenance.scrub import Scrubber
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.system.runtime.background import run_periodic
from dwd.wire.admin.alerts import AlertRow
from dwd.wire.admin.cluster import NodeListReport
from dwd.wire.admin.health import HealthFinding
from dwd.wire.admin.overview import OverviewReport, ProtectionRow, Repair, SecurityOverview
from dwd.wire.admin.protection import DrainRow
from dwd.wire.admin.regions import RegionRow
from dwd.wire.admin.reports import BrickStatus
from dwd.wire.admin.slo import ObjectiveRow
from dwd.wire.health import BRUTE_FORCE, MASS_DELETION, PRIVILEGE_CHANGED, SIEM_LAGS, SUSPICIOUS_SQL
from dwd.wire.metrics_mount import OPERATIONS

FINDINGS_SHOWN: Final = 100
BRICKS_SHOWN: Final = 512
_READS: Final = ("read",)
_WRITES: Final = ("write", "flush", "fsync", "fsyncdir")
_NAMES: Final = tuple(name for name in OPERATIONS if name not in {*_READS, *_WRITES})
_SEVERITIES: Final = ("critical", "warning", "info")
# The evidence of these findings names users, client addresses or receivers. Auditors read it with the given command.
_FOR_AUDITORS: Final = {
    BRUTE_FORCE.name: "dwd audit failures",
    MASS_DELETION.name: "dwd audit ls --kind finding",
    PRIVILEGE_CHANGED.name: "dwd audit ls --kind finding",
    SUSPICIOUS_SQL.name: "dwd audit ls --kind finding",
    SIEM_LAGS.name: "dwd audit sink ls",
}


@attrs.define(eq=False)
class Overview:
    """The source of a node's overview for `dwd top` and the web UI."""

    status_service: StatusService
    health: Health
    nodes: NodeOperations
    scrubber: Scrubber
    rebalancer: Rebalancer
    throttle: BackgroundThrottle
    clock: WallClock
    regions: Callable[[], Sequence[RegionRow]]
    history: History
    protection_rows: Callable[[], Iterable[ProtectionRow]]
    alerts: Callable[[], Iterable[AlertRow]]
    budgets: Callable[[], Iterable[ObjectiveRow]]
    security: Callable[[], SecurityOverview | None]
    extend: Callable[[OverviewReport], OverviewReport]  # adds the statistics of other groups

    async def run(self) -> None:
        """Record history samples until cancelled."""
        await run_periodic("overview", SAMPLE_S, self._sample, at_once=True)

    def _sample(self) -> None:
        self.history.take(self._counter_snapshot())
        if self.status_service.register.bricks.spaces():  # unknown until the bricks are measured
            self.history.record_usage(trio.current_time(), self.status_service.space.used())

    def report(self, since: float) -> OverviewReport:
        """Return the current overview, with the samples taken after `since`."""
        services = self.status_service
        facts, space = services.facts, services.space_status()
        (health, detail), shown = self.health.both(), self.nodes.show()
        node_name = next((row.name for row in shown.nodes if row.id == shown.answered_by), "")
        bricks = _worst_first(services.bricks())
        alerts = sorted(self.alerts(), key=lambda row: (row.state != "firing", _SEVERITIES.index(row.severity)))
        state: Literal["serving", "degraded"] = "degraded" if services.symptoms() else "serving"
        own = OverviewReport(
            time=self.clock.now_ns() // NS_PER_S,
            state="stopping" if services.stopping else state,
            volume=facts.identity.volume.hex(),
            version=facts.version,
            node=shown.answered_by,
            name=node_name,
            uptime=trio.current_time() - facts.started,
            leader=shown.leader,
            leads=services.consensus.leads,
            health=health.status,
            codes=health.codes,
            findings=tuple(map(_public_finding, detail.findings[:FINDINGS_SHOWN])),
            findings_total=detail.findings_total,
            protection=facts.identity.protection.name,
            protection_now=services.protection_now(),
            margin=0 if services.protection_now() == BUCKET_MODE else facts.identity.protection.m,
            space=space,
            forecast=self.history.forecast(space.available),
            inodes=services.space.inodes(),
            bricks=bricks[:BRICKS_SHOWN],
            bricks_total=len(bricks),
            nodes=shown.nodes,
            regions=tuple(self.regions()),
            mounts=services.connected(),
            repair=self.repair(),
            conversions=services.protection_operations.conversions(),
            samples=self.history.since(since),
            cluster_version=services.metadata.state.version,
            newest_version=NEWEST,
            file_locks=services.metadata.state.locks.count,
            data_protection=tuple(map(_public_row, self.protection_rows())),
            security=self.security(),
            alerts=tuple(map(_public_alert, alerts[:FINDINGS_SHOWN])),
            alerts_total=len(alerts),
            budgets=tuple(self.budgets()),
            brick_nodes=self._nodes_of(bricks[:BRICKS_SHOWN]),
            dormant_nodes=self._dormant(shown),
        )
        return self.extend(own)

    def _nodes_of(self, bricks: Iterable[BrickStatus]) -> tuple[int, ...]:
        records = self.status_service.register.present()
        nodes: dict[int, int] = {record.id: record.node for record in records if not is_bucket(record.id)}
        return tuple(nodes.get(brick.id, 0) for brick in bricks)

    def _dormant(self, cluster: NodeListReport) -> tuple[int, ...]:
        """Infer dormancy from the state, because asking a node would wake it."""
        if len(cluster.nodes) <= VOTERS_MAX:
            return ()
        in_use = {cluster.answered_by, *holding_nodes(self.status_service.metadata.state)}
        return tuple(
            row.id for row in cluster.nodes if row.role == "learner" and row.connected and row.id not in in_use
        )

    def repair(self) -> Repair | None:
        """Return the backlog of this group's background work, or None if this node is not the leader."""
        if not self.status_service.consensus.leads:
            return None
        healing, moving = self.status_service.healer.status(), self.rebalancer.status()
        return Repair(
            healing=self.status_service.healing(),
            by_margin={str(margin): count for margin, count in sorted(healing.by_margin.items())},
            draining=tuple(DrainRow(brick=brick, bytes_left=left) for brick, left in sorted(moving.draining.items())),
            balancing=moving.balance_left,
            scrub=shown_scrub(self.scrubber.status()),
        )

    def _counter_snapshot(self) -> CounterSnapshot:
        mounts, segments = self.status_service.mounts.measures, self.status_service.segments.counters
        totals = mounts.totals()
        return CounterSnapshot(
            time=self.clock.now_ns() / NS_PER_S,
            steady=trio.current_time(),
            read=totals.read,
            written=totals.written,
            failed=totals.failed,
            reads=mounts.counts(_READS),
            writes=mounts.counts(_WRITES),
            names=mounts.counts(_NAMES),
            segment_read=segments.bytes_read,
            segment_written=segments.bytes_written,
            background=self.throttle.status().bytes_spent,
        )


def _public_finding(finding: HealthFinding) -> HealthFinding:
    if (command := _FOR_AUDITORS.get(finding.code)) is None:
        return finding
    return msgspec.structs.replace(finding, subject="audit log", evidence=f"auditors can see the details: `{command}`")


def _public_alert(alert: AlertRow) -> AlertRow:
    if (command := _FOR_AUDITORS.get(alert.rule)) is None:
        return alert
    return msgspec.structs.replace(alert, subject="audit log", summary=f"auditors can see the details: `{command}`")


def _public_row(row: ProtectionRow) -> ProtectionRow:
    if row.ok or not row.subject.startswith("audit sink "):
        return row
    return msgspec.structs.replace(row, detail="delivery is late or failing; `dwd audit sink ls` shows the cause")


def _worst_first(bricks: tuple[BrickStatus, ...]) -> tuple[BrickStatus, ...]:
    """Sort unhealthy bricks first, so that truncating the list drops healthy ones."""
    return tuple(sorted(bricks, key=lambda brick: (brick.state == "online", brick.standing == "active", brick.id)))
