"""Responses of the region and geo-replication commands."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.admin.reports import ByteCount, Report, Seconds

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
    limit: ByteCount = 0  # current bandwidth limit per second in each direction; 0: unlimited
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


class RealmReport(Report, frozen=True, kw_only=True):
    """The replication settings that apply to a directory tree."""

    path: str
    realm: RealmRow


class RealmListReport(Report, frozen=True, kw_only=True):
    """All realms. The first contains everything that is not in one of the others."""

    realms: tuple[RealmRow, ...]


class PromoteReport(Report, frozen=True, kw_only=True):
    """The realms for which this region has become, or would become, the primary."""

    realms: tuple[RealmRow, ...]
    dry_run: bool
    warning: str
