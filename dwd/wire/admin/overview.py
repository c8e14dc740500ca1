"""Admin commands for live monitoring in a terminal or a browser."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.cluster_version import BASELINE
from dwd.model.quantities import Unit
from dwd.wire.admin.alerts import AlertRow
from dwd.wire.admin.cluster import NodeRow
from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, Permission, Request, option
from dwd.wire.admin.delays import DelaysReport
from dwd.wire.admin.health import HealthFinding, HealthRow
from dwd.wire.admin.partitions import PartitionsReport
from dwd.wire.admin.protection import DrainRow, ScrubReport
from dwd.wire.admin.regions import RegionRow
from dwd.wire.admin.reports import (
    BrickStatus,
    ByteCount,
    ConversionProgress,
    HealingStatus,
    MountStatus,
    Report,
    Seconds,
    SpaceStatus,
    UnixTime,
)
from dwd.wire.admin.security import RuleSeverity, RuleStatus
from dwd.wire.admin.slo import ObjectiveRow

Column: TypeAlias = tuple[float, ...]
Gaps: TypeAlias = tuple[float | None, ...]  # None: there were no requests in that interval


class Samples(msgspec.Struct, frozen=True, kw_only=True):
    """Time series in columns, oldest first, with one value per timestamp. Rates are per second."""

    time: Column = ()  # seconds since 1970
    read: Column = ()  # bytes read through this node's mounts
    written: Column = ()
    operations: Column = ()  # FUSE requests
    failed: Column = ()
    median: Gaps = ()  # median request latency in seconds
    read_slowest: Gaps = ()  # p99 latency of reads
    write_slowest: Gaps = ()  # p99 latency of writes, flushes and fsyncs
    name_slowest: Gaps = ()  # p99 latency of all other requests
    segment_read: Column = ()  # segment bytes read by this node
    segment_written: Column = ()
    background: Column = ()  # shard bytes transferred by background work


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """An estimate of when the volume will be full at its recent growth rate."""

    growth: float = 0.0  # bytes per second
    over: Seconds = 0.0  # length of the observation period
    full_in: Seconds | None = None  # None: more than ten years, or too little history


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """The backlog of background work. Known on the leader only."""

    healing: HealingStatus
    by_margin: dict[str, int]  # degraded segments, by the number of further brick failures they tolerate
    draining: tuple[DrainRow, ...]
    balancing: ByteCount  # bytes left to move
    scrub: ScrubReport


class ProtectionRow(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one protective measure, such as snapshots, backups or a scheduled job."""

    subject: str
    ok: bool
    last_success: UnixTime | None  # None also for a measure that is not a recurring task
    detail: str
    caveat: str = ""  # the state to show if neither "ok" nor a failure describes it


class SinkLag(msgspec.Struct, frozen=True, kw_only=True):
    """How far this node is behind in sending to one SIEM sink."""

    name: str
    pending: int
    lag: Seconds


class FailingRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule that failed or could not run, without its evidence."""

    id: str
    status: RuleStatus
    severity: RuleSeverity
    title: str
    remedy: str


class AuditSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The latest security audit."""

    outcome: str
    audited: UnixTime
    passed: int
    skipped: int
    failing: tuple[FailingRule, ...]  # most severe first


class SecurityOverview(msgspec.Struct, frozen=True, kw_only=True):
    """What the security view shows besides the protection rows. It has nothing that is reserved for auditors."""

    auth_failures: int  # since the daemon started
    auth_throttled: int
    sinks: tuple[SinkLag, ...]
    audit: AuditSummary | None  # None: no audit has run


class OverviewReport(Report, frozen=True, kw_only=True):
    """An overview of a node and its volume. Findings and bricks are truncated; the totals count all."""

    time: UnixTime
    state: Literal["serving", "degraded", "stopping"]
    volume: str  # hex
    version: str
    node: int
    name: str  # the node's name; empty for a standalone node
    uptime: Seconds
    leader: int | None
    leads: bool  # this node is the leader
    health: Literal["ok", "warning", "error"]
    codes: tuple[HealthRow, ...]
    findings: tuple[HealthFinding, ...]
    findings_total: int
    protection: str
    protection_now: str  # the mode for new data
    margin: int  # brick failures tolerated at `protection`
    space: SpaceStatus
    forecast: Forecast
    inodes: int
    bricks: tuple[BrickStatus, ...]
    bricks_total: int
    nodes: tuple[NodeRow, ...]
    regions: tuple[RegionRow, ...]  # this region first; empty if there are no others or this node is not the leader
    mounts: tuple[MountStatus, ...]
    repair: Repair | None  # None if this node is not the leader
    conversions: tuple[ConversionProgress, ...]
    samples: Samples  # the samples after the requested time
    cluster_version: int = BASELINE
    newest_version: int = BASELINE  # the newest cluster version that this node supports
    file_locks: int = 0  # held or awaited
    data_protection: tuple[ProtectionRow, ...] = ()
    security: SecurityOverview | None = None
    alerts: tuple[AlertRow, ...] = ()  # the most severe
    alerts_total: int = 0
    budgets: tuple[ObjectiveRow, ...] = ()
    partitions: PartitionsReport | None = None  # with only the busiest ones; None in a volume without partitions
    brick_nodes: tuple[int, ...] = ()  # the node of each of `bricks`; 0 for a bucket
    dormant_nodes: tuple[int, ...] = ()  # the other storage nodes that have no mounts (ADR 70)


class UiReport(Report, frozen=True, kw_only=True):
    """A one-time login URL for the web UI, valid for the first browser that opens it before it expires."""

    address: str
    expires: UnixTime


class TopRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd top`."""

    once: Annotated[bool, option("print once and exit (the default when output is not a terminal)")] = False
    since: Annotated[
        float, option("include only the last hour's samples taken after this Unix time"), msgspec.Meta(ge=0)
    ] = 0.0


class DelaysRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd delays`."""

    last: Annotated[
        float, option("how many seconds to look back (default: 300)", unit=Unit.SECONDS), msgspec.Meta(ge=0)
    ] = 300.0


class UiRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd ui`."""


TOP: Final = AdminCommand(
    "top", "show a live view of health, capacity, bricks, performance and repair",
    TopRequest, OverviewReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
DELAYS: Final = AdminCommand(
    "delays", "show this node's recent waits for its log, bricks, other nodes, regions and mounts",
    DelaysRequest, DelaysReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
UI: Final = AdminCommand(
    "ui", "print a one-time login URL for this node's web UI",
    UiRequest, UiReport, Permission.OBSERVE, AuditClass.READ, delegation=Delegation.OWNERS,
)  # fmt: skip

COMMANDS: Final = (TOP, DELAYS, UI)
