"""Admin commands for creating a group of regions, managing its members and monitoring replication."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.quantities import Unit
from dwd.wire.admin.cluster import TokenReport
from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, Routing, argument, option
from dwd.wire.admin.reports import ByteCount, ByteRate, Report, Seconds

_DRY_RUN: Final = "show what would be done, without doing it"
_REGION: Final = "region name or id"


RegionState: TypeAlias = Literal["active", "syncing", "away", "paused", "removed"]
GeoModeName: TypeAlias = Literal["home", "active-active"]
GeoLevelName: TypeAlias = Literal["eventual", "local", "quorum", "strong"]
RegionAdminStateName: TypeAlias = Literal["active", "paused", "removed"]


class RegionRow(msgspec.Struct, frozen=True, kw_only=True):
    """The status of one region. Lag is between it and the local region, in the slower direction."""

    id: int
    name: str
    state: RegionState
    here: bool  # this is the local region
    lag_seconds: Seconds
    lag_bytes: ByteCount
    lag_commands: int
    addresses: tuple[str, ...]
    problem: str  # why nothing is received from it, or why the local region rejects changes; empty if healthy
    witness: bool = False  # it votes but stores no data
    limit: ByteRate = 0  # current bandwidth limit per second in each direction; 0: unlimited
    limits: tuple[str, ...] = ()  # the daily schedule, as "HH:MM MIB": start time (UTC) and MiB/s
    rpo_seconds: Seconds = 0.0  # age of the oldest local change it lacks: the data lost if the local region fails now
    arrived: int = 0  # changes received from it since the current leader began replicating from it
    arrived_in_time: int = 0  # those received within the lag target
    in_time_share: float | None = None  # arrived_in_time / arrived; None if none have arrived
    round_trip_ms: float = 0.0  # 0: not known yet
    loss: float = 0.0  # fraction of the last twenty probes that got no reply
    one_way: bool = False  # it can reach the local region, but not the reverse
    compared_seconds: Seconds | None = None  # time since its primary realms were compared with ours; None: never
    uncompared: str = ""  # why the last comparison failed; empty if it did not
    left_out: int = 0  # files and directories skipped because they changed during the comparison
    differing: int = 0  # files and directories that differed
    differing_paths: tuple[str, ...] = ()  # the first ten differing paths
    applied: int | None = None  # its last log index applied locally; None if unknown or partially resynced
    out_of_sync: bool = False  # it may lack degraded writes and cannot take over; known to the primary and witnesses


class RegionListReport(Report, frozen=True, kw_only=True):
    """All regions of the group that have not been removed."""

    regions: tuple[RegionRow, ...]
    unshipped: tuple[str, ...] = ()  # directories on this node with changes that never reached a new primary


class RegionReport(Report, frozen=True, kw_only=True):
    """The admin state of one region."""

    id: int
    name: str
    standing: RegionAdminStateName
    addresses: tuple[str, ...]
    dry_run: bool = False
    warning: str = ""


class RealmRow(msgspec.Struct, frozen=True, kw_only=True):
    """A realm (a subtree with its own primary region) and its replication settings."""

    path: str
    home: str
    mode: GeoModeName
    level: GeoLevelName
    forwards: bool  # writes in other regions are forwarded to the primary; otherwise they are refused
    epoch: int  # starts at 1 and increases with each change of primary
    fails_over: bool = False  # another region takes over when a majority cannot reach the primary
    conflicts: str = ""  # the conflict policy in active-active mode; unknown on a witness
    closed: bool = False  # frozen: changes wait while its primary or configuration changes
    degraded_writes: bool = False  # the primary may acknowledge file data alone; unknown on a witness


class RealmReport(Report, frozen=True, kw_only=True):
    """The replication settings that apply to a directory tree."""

    path: str
    realm: RealmRow
    warnings: tuple[str, ...] = ()  # the permanent effects of the change


class RealmListReport(Report, frozen=True, kw_only=True):
    """All realms. The first contains everything that is not in one of the others."""

    realms: tuple[RealmRow, ...]


class PromoteReport(Report, frozen=True, kw_only=True):
    """The realms for which this region has become, or would become, the primary."""

    realms: tuple[RealmRow, ...]
    dry_run: bool
    warning: str


class RegionTokenRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region token create`."""

    expires: Annotated[float, option("token lifetime in seconds (default: one day)", unit=Unit.SECONDS)] = 86_400.0
    listen: Annotated[
        str, option("HOST:PORT to listen on if this node is not listening yet (default: chosen automatically)")
    ] = ""


class RegionAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region add`."""

    token: Annotated[str, option("the token printed by `dwd region token create` in the other region")]
    listen: Annotated[
        str, option("HOST:PORT to listen on if this node is not listening yet (default: chosen automatically)")
    ] = ""
    witness: Annotated[
        bool, option("join as a witness, which counts toward write quorums and failover votes but stores no files")
    ] = False


class RegionListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region ls`."""


class RegionStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region status`."""

    region: Annotated[str, argument(f"{_REGION} (default: all regions)")] = ""


class RegionPauseRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region pause`."""

    region: Annotated[str, argument(_REGION)]


class RegionResumeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region resume`."""

    region: Annotated[str, argument(_REGION)]


class RegionLimitRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region limit`."""

    region: Annotated[str, argument(_REGION)]
    rate: Annotated[
        float, argument("MiB per second in each direction, at least 0.25; 0 for no limit", unit=Unit.MEBIBYTES_PER_S)
    ]
    begins: Annotated[str, option("start of the daily period in which the limit applies, as HH:MM (UTC)")] = (
        msgspec.field(default="00:00", name="from")
    )
    ends: Annotated[str, option("end of the daily period in which the limit applies, as HH:MM (UTC)")] = msgspec.field(
        default="00:00", name="to"
    )


class RegionSyncRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region sync`."""

    region: Annotated[str, argument(_REGION)]


class RegionRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region remove`."""

    region: Annotated[str, argument(_REGION)]
    force: Annotated[
        bool, option("remove the region even if it is a primary or has changes that no other region has")
    ] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only if --force overrides the safety checks."""
        return self.force and not self.dry_run


REGION_TOKEN: Final = AdminCommand(
    "region token create", "print a token that lets one region join; a volume stays standalone until it is used",
    RegionTokenRequest, TokenReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_ADD: Final = AdminCommand(
    "region add", "join this volume, which must be empty, to a group of regions using a token",
    RegionAddRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_LS: Final = AdminCommand(
    "region ls", "list regions with their state and replication lag in seconds, bytes and commands",
    RegionListRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_STATUS: Final = AdminCommand(
    "region status", "show one region in the format of `dwd region ls`",
    RegionStatusRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_PAUSE: Final = AdminCommand(
    "region pause", "pause replication to and from a region",
    RegionPauseRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_RESUME: Final = AdminCommand(
    "region resume", "resume replication with a paused region",
    RegionResumeRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_LIMIT: Final = AdminCommand(
    "region limit", "limit the replication bandwidth to and from a region, all day or for a daily period",
    RegionLimitRequest, RegionListReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_SYNC: Final = AdminCommand(
    "region sync", "compare with a remote region and resync any differences",
    RegionSyncRequest, RegionReport, Permission.OPERATE, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
REGION_REMOVE: Final = AdminCommand(
    "region remove", "permanently remove a region from the group; the last one left becomes a standalone volume",
    RegionRemoveRequest, RegionReport, Permission.OWN, AuditClass.DESTRUCTIVE,
    routing=Routing.LEADER,
)  # fmt: skip

COMMANDS: Final = (
    REGION_TOKEN,
    REGION_ADD,
    REGION_LS,
    REGION_STATUS,
    REGION_PAUSE,
    REGION_RESUME,
    REGION_REMOVE,
    REGION_LIMIT,
    REGION_SYNC,
)
