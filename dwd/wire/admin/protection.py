"""Admin commands for protection modes, data placement, failure impact, scrub and healing."""

from typing import Annotated, Final, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports_protection import HealReport, ProtectReport, ScrubReport, WhatIfReport, WhereReport

ROWS_MAX: Final = 10_000  # larger limits are refused, because the rows would not fit in a reply
_LIMIT: Final = msgspec.Meta(ge=0, le=ROWS_MAX)
_Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]


class ProtectRequest(Request, frozen=True, kw_only=True):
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
    """Arguments of `dwd heal set`, for this node. Omitted limits are unchanged, and 0 means unlimited."""

    rate: Annotated[
        _Natural | None, option("maximum bytes read and written per second by background work; 0 for no limit")
    ] = None
    operations: Annotated[
        _Natural | None, option("maximum shards read and written per second by background work; 0 for no limit")
    ] = None
    deadline: Annotated[
        _Seconds | None, option("seconds within which degraded data must be healed, slowing file I/O if necessary")
    ] = None


PROTECT: Final = AdminCommand(
    "protect", "set the protection mode of a directory or file; existing data is converted in the background",
    ProtectRequest, ProtectReport, Permission.OWN, AuditClass.CHANGE, streams=True,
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
)  # fmt: skip
SCRUB_STATUS: Final = AdminCommand(
    "scrub status", "show the scrub's progress, its findings and whether it will meet its deadline",
    ScrubStatusRequest, ScrubReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
HEAL_STATUS: Final = AdminCommand(
    "heal status", "show what is being repaired or moved, what is waiting for a brick, and the estimated time left",
    HealStatusRequest, HealReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
HEAL_SET: Final = AdminCommand(
    "heal set", "limit the I/O rate of healing, scrub, rebalancing and conversion, or set a healing deadline",
    HealSetRequest, HealReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
