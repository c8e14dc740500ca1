"""Responses of the protection, scrub and heal commands."""

from typing import Literal

import msgspec

from dwd.wire.admin.reports import ByteCount, ConversionProgress, HealingStatus, Report, Seconds, UnixTime
from dwd.wire.admin.reports_bricks import BrickAdminStateName, ConditionName, ExposureRow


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
    rate: ByteCount | None  # current limit on background I/O per second; None: unlimited
    rate_most: ByteCount | None  # configured limit, which applies when there is no foreground I/O
    operations_most: int | None
    deadline: Seconds | None  # time allowed to heal a degraded segment, from its detection
    foreground: ByteCount  # foreground file I/O per second
    problem: str  # the most recent failure
