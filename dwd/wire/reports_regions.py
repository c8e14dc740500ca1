"""What the verbs about regions answer."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.reports import ByteCount, Report, Seconds

RegionState: TypeAlias = Literal["active", "syncing", "away", "paused", "removed"]

GeoModeName: TypeAlias = Literal["home", "active-active"]
GeoLevelName: TypeAlias = Literal["eventual", "local", "quorum", "strong"]
StandingName: TypeAlias = Literal["active", "paused", "removed"]


class RegionRow(msgspec.Struct, frozen=True, kw_only=True):
    """One region. What lags is what has not crossed yet between it and this one, the longer of both ways."""

    id: int
    name: str
    state: RegionState
    here: bool  # it is the region that answers
    lag_seconds: Seconds
    lag_bytes: ByteCount
    lag_commands: int
    addresses: tuple[str, ...]
    problem: str  # why nothing comes from it, or why this one takes no changes; empty: all is well
    witness: bool = False  # it votes, and has no data
    limit: ByteCount = 0  # a second, that may go to it, and come from it, now; 0: no bound
    limits: tuple[str, ...] = ()  # the same by time of day: "HH:MM MIB", from when on (UTC), and MiB a second
    rpo_seconds: Seconds = 0.0  # the age of our oldest change that it lacks: what it would not have if we were lost now
    arrived: int = 0  # changes that came from it since the node that leads began to follow it
    arrived_in_time: int = 0  # those of them that took no longer than the target
    in_time_share: float | None = None  # the one by the other; None: none has come
    round_trip_ms: float = 0.0  # 0: not known yet
    loss: float = 0.0  # the share of our last twenty probes that it has not answered
    one_way: bool = False  # it reaches us, and we do not reach it
    compared_seconds: Seconds | None = None  # since what it is the home of was compared with ours; None: it was not
    uncompared: str = ""  # why the last attempt at that came to nothing; empty: it did not
    left_out: int = 0  # files and directories that changed while they were compared
    differing: int = 0  # those that were not here as there
    differing_paths: tuple[str, ...] = ()  # the first ten of them
    applied: int | None = None  # the index of its log up to which we have its changes; None: not known, or a mixture


class RegionListReport(Report, frozen=True, kw_only=True):
    """Every region of the group that was not removed."""

    regions: tuple[RegionRow, ...]
    unshipped: tuple[str, ...] = ()  # folders of this node with what a new home of something never had


class RegionReport(Report, frozen=True, kw_only=True):
    """How one region stands."""

    id: int
    name: str
    standing: StandingName
    addresses: tuple[str, ...]
    dry_run: bool = False
    warning: str = ""


class RealmRow(msgspec.Struct, frozen=True, kw_only=True):
    """A subtree, and how changes of it are taken."""

    path: str
    home: str
    mode: GeoModeName
    level: GeoLevelName
    forwards: bool  # a change elsewhere is sent to the home; else it is refused
    epoch: int  # how often it has had another home, and 1
    fails_over: bool = False  # when most regions have lost its home, one of them takes its place
    conflicts: str = ""  # what becomes of them, where all regions write; a witness does not know
    closed: bool = False  # changes wait, while it gets another home or shape


class RealmReport(Report, frozen=True, kw_only=True):
    """How a directory and all below it are kept in several regions."""

    path: str
    realm: RealmRow


class RealmListReport(Report, frozen=True, kw_only=True):
    """Every subtree with a home, mode or level of its own; what is in none of the others is in the first."""

    realms: tuple[RealmRow, ...]


class PromoteReport(Report, frozen=True, kw_only=True):
    """What this region is, or would become, the home of."""

    realms: tuple[RealmRow, ...]
    dry_run: bool
    warning: str
