"""Admin commands for protection modes, data placement, failure impact, scrub and healing."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.quantities import Unit
from dwd.wire.admin.bricks import BrickAdminStateName, ConditionName, ExposureRow
from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    ExpectedInode,
    PathKind,
    Permission,
    Request,
    Routing,
    argument,
    option,
)
from dwd.wire.admin.reports import ByteCount, ByteRate, ConversionProgress, HealingStatus, Report, Seconds, UnixTime

ROWS_MAX: Final = 10_000  # larger limits are refused, because the rows would not fit in a reply
_LIMIT: Final = msgspec.Meta(ge=0, le=ROWS_MAX)
_Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]


class ConversionEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """The estimated cost of converting a directory tree to another protection mode."""

    files: int
    directories: int
    bytes: ByteCount
    to_rewrite: ByteCount
    stored_before: ByteCount  # raw space on bricks
    stored_after: ByteCount
    seconds: Seconds | None  # None if the speed is unknown


class ProtectReport(Report, frozen=True, kw_only=True):
    """The protection mode of a directory or file, and the state of its conversion."""

    path: str
    protection: str  # the effective target mode
    policy: str | None  # the mode set on this path; None if inherited
    previous: str | None  # the previous policy
    now: str  # the mode for new data; weaker while the target mode does not fit
    dry_run: bool
    conversion: ConversionProgress | None
    estimate: ConversionEstimate | None  # for a dry run
    warning: str = ""  # for a dry run: why the conversion would not complete


class SegmentPlacementRow(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a file that is stored in one segment."""

    segment: str  # hex
    bytes: ByteCount
    extents: int
    protection: str
    wanted: str  # the file's target mode
    margin: int  # further brick failures tolerated; negative if unreadable
    bricks: tuple[int, ...]  # by shard index; 0 if the shard was never placed
    missing: tuple[int, ...]  # shards whose bricks are unavailable


class BrickShare(msgspec.Struct, frozen=True, kw_only=True):
    """One brick's share of the data of a file or directory."""

    id: int
    path: str
    state: ConditionName
    standing: BrickAdminStateName
    shards: int
    used: ByteCount


class WhereReport(Report, frozen=True, kw_only=True):
    """The placement of a file's or directory's data. Only `segments` is truncated; totals cover everything."""

    path: str
    kind: Literal["file", "directory", "other"]
    files: int
    size: ByteCount  # data size, excluding holes
    inline: ByteCount  # data stored in the log and the state store
    used: ByteCount  # raw space on bricks, including all shards, headers and a share of dead data
    segments_total: int
    margin: int | None  # further brick failures that the worst segment tolerates; None if there are no segments
    unreadable: ByteCount
    zero_margin: ByteCount
    bricks: tuple[BrickShare, ...]
    segments: tuple[SegmentPlacementRow, ...]


class WhatIfReport(Report, frozen=True, kw_only=True):
    """The effect of losing bricks, in addition to those already missing."""

    lost: tuple[int, ...]
    missing_now: tuple[int, ...]
    files: int  # files with data in the whole volume
    bytes: ByteCount
    exposed: tuple[ExposureRow, ...]
    rebuild_bytes: ByteCount  # shard bytes to rebuild to restore full protection of all readable data
    rate: ByteCount  # the rebuild rate used for the estimate, per second
    rate_is: Literal["budget", "measured", "assumed"]
    seconds: Seconds | None  # time to restore protection; None if that needs another brick
    waiting: int = 0  # shards that would have no brick to be rebuilt on
    warning: str = ""  # the remedy for those shards
    totals_estimated: bool = False  # `files` and `bytes` are upper bounds, because little of a large volume is affected


class ScrubReport(Report, frozen=True, kw_only=True):
    """The status of the current or last scrub pass."""

    running: bool
    hurried: bool  # started manually
    started: UnixTime  # 0: never
    finished: UnixTime  # 0: not yet
    segments: int
    bytes_read: ByteCount
    bytes_left: ByteCount
    damaged: int  # damaged shards, metadata mirrors and superblock copies found; they are repaired
    deadline: UnixTime  # when the pass must be complete
    margin: Seconds  # time to spare at the current rate; negative if the pass will be late
    unread: int = 0  # shards skipped because their bricks were offline

    @property
    def clean(self) -> bool:
        """Whether every shard was read and none was damaged."""
        return self.damaged == self.unread == 0


class DrainRow(msgspec.Struct, frozen=True, kw_only=True):
    """A brick that is being drained."""

    brick: int
    bytes_left: ByteCount


class HealReport(Report, frozen=True, kw_only=True):
    """The status of healing, repair, draining and rebalancing."""

    healing: HealingStatus
    by_margin: dict[str, int]  # degraded segments, by the number of further brick failures they tolerate
    away: int  # segments whose rebuild is deferred in case an offline brick returns
    leaving: int  # segments with shards on an ejected brick
    rebuilt_shards: int  # this and the following totals count from the daemon's start
    rebuilt_bytes: ByteCount
    resynced: int  # shards found again on bricks that came back online
    upgraded: int  # segments rewritten in a mode that is safer or closer to the target
    mended: int  # repaired shards whose damage was found by a read or the scrub
    mending: int  # segments awaiting such a repair
    unreadable: tuple[str, ...]  # some segments that cannot be read
    draining: tuple[DrainRow, ...]
    balancing: ByteCount  # bytes left to move
    moved: ByteCount
    rate: ByteRate | None  # current limit on background I/O per second; None: unlimited
    rate_most: ByteRate | None  # configured limit, which applies when there is no foreground I/O
    operations_most: int | None
    deadline: Seconds | None  # time allowed to heal a degraded segment, from its detection
    foreground: ByteRate  # foreground file I/O per second
    problem: str  # the most recent failure
    deadline_in_effect: Seconds | None = None  # `deadline`, or the default if none is set


class ProtectRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd protect`. At most one action may be given: a mode, status, pause, resume or revert."""

    path: Annotated[
        str, argument("a directory or file, as a path on a mount or relative to the volume's root", PathKind.VOLUME)
    ]
    mode: Annotated[
        str,
        argument(
            "None, Replica2, Replica3, RAID6, RAIDZ3, k+m, or default to inherit from the parent; omit for --status"
        ),
    ] = ""
    status: Annotated[bool, option("show the current protection mode and the progress of any conversion")] = False
    pause: Annotated[bool, option("pause the conversion; new data still gets the new protection mode")] = False
    resume: Annotated[bool, option("resume a paused conversion")] = False
    revert: Annotated[bool, option("convert back to the previous protection mode")] = False
    dry_run: Annotated[bool, option("count files and bytes and estimate space and time, without changing anything")] = (
        False
    )
    if_inode: ExpectedInode = None


class WhereRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd where`."""

    path: Annotated[
        str, argument("a directory or file, as a path on a mount or relative to the volume's root", PathKind.VOLUME)
    ]
    limit: Annotated[int, option("maximum number of segments to list; totals include all"), _LIMIT] = 100


class WhatIfLoseRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd what-if lose`."""

    lost: Annotated[tuple[str, ...], argument("brick ids, or all bricks of a node, such as node:1")]
    limit: Annotated[int, option("maximum number of files to list per category; totals include all"), _LIMIT] = 20


class ScrubStartRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd scrub start`."""

    wait: Annotated[
        bool, option("wait for the scrub to finish; exit code 1 if shards were damaged or could not be read")
    ] = False


class ScrubStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd scrub status`."""


class HealStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd heal status`."""


class HealSetRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd heal set`, for the cluster. Omitted limits are unchanged, and 0 restores the default."""

    rate: Annotated[
        _Natural | None,
        option("maximum bytes read and written per second by background work; 0 for no limit", unit=Unit.BYTES_PER_S),
    ] = None
    operations: Annotated[
        _Natural | None, option("maximum shards read and written per second by background work; 0 for no limit")
    ] = None
    deadline: Annotated[
        _Seconds | None,
        option(
            "seconds within which degraded data must be healed, slowing file I/O if necessary; 0 for 24 hours",
            unit=Unit.SECONDS,
        ),
    ] = None


PROTECT: Final = AdminCommand(
    "protect", "set the protection mode of a directory or file; existing data is converted in the background",
    ProtectRequest, ProtectReport, Permission.OWN, AuditClass.CHANGE, streams=True,
    routing=Routing.LEADER_OR_LOCAL,
)  # fmt: skip
WHERE: Final = AdminCommand(
    "where", "show the segments, bricks, raw space and remaining redundancy of a file or directory",
    WhereRequest, WhereReport, Permission.OPERATE, AuditClass.READ, streams=True,
)  # fmt: skip
WHAT_IF_LOSE: Final = AdminCommand(
    "what-if lose", "show which files would become unreadable or lose all redundancy if the given bricks failed",
    WhatIfLoseRequest, WhatIfReport, Permission.OPERATE, AuditClass.READ, streams=True,
)  # fmt: skip
SCRUB_START: Final = AdminCommand(
    "scrub start", "verify every shard now, as fast as the background I/O limit allows, and repair any damage",
    ScrubStartRequest, ScrubReport, Permission.OPERATE, AuditClass.CHANGE, streams=True,
    routing=Routing.LEADER,
)  # fmt: skip
SCRUB_STATUS: Final = AdminCommand(
    "scrub status", "show the scrub's progress, its findings and whether it will meet its deadline",
    ScrubStatusRequest, ScrubReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER_OR_LOCAL,
)  # fmt: skip
HEAL_STATUS: Final = AdminCommand(
    "heal status", "show what is being repaired or moved, what is waiting for a brick, and the estimated time left",
    HealStatusRequest, HealReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER_OR_LOCAL,
)  # fmt: skip
HEAL_SET: Final = AdminCommand(
    "heal set", "limit the I/O rate of healing, scrub, rebalancing and conversion, or set a healing deadline",
    HealSetRequest, HealReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

COMMANDS: Final = (PROTECT, WHERE, WHAT_IF_LOSE, SCRUB_START, SCRUB_STATUS, HEAL_STATUS, HEAL_SET)
