"""The calls by which every node learns the statistics of all groups. They are made only between daemons."""

from typing import Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.partitions import PartitionsReport
from dwd.wire.admin.protection import HealReport, ScrubReport
from dwd.wire.admin.quotas import QuotaRow
from dwd.wire.admin.reports import ConversionProgress, MigrationProgress, Report, SegmentsStatus


class ChangeCounts(msgspec.Struct, frozen=True, kw_only=True):
    """What one replica has applied since it started, for the detection of anomalies."""

    started_ns: int  # identifies the process
    time_ns: int
    deletes: int
    rewrites: int
    used: int


class GroupStatistics(Report, frozen=True, kw_only=True):
    """What one group adds to the statistics of the root group."""

    used: int
    inodes: int  # without the directories that the root group also has
    inline_bytes: int
    segments: SegmentsStatus
    has_garbage: bool
    locks: int
    heal: HealReport
    scrub: ScrubReport
    conversions: tuple[ConversionProgress, ...]
    problems: tuple[str, ...]
    failing: dict[int, str]  # the bricks that its own I/O shows must be ejected, with the evidence
    failures_tolerated: int | None = None  # as in the status report, for this group's data and quorum
    migration: MigrationProgress | None = None
    sealed_files: int = 0
    holds: tuple[str, ...] = ()
    quotas: tuple[QuotaRow, ...] = ()  # the fullest of its own
    changes: ChangeCounts | None = None
    trash_bytes: int = 0
    trash_inodes: int = 0
    trash_saved: int = 0


class TotalsRequest(Request, frozen=True, kw_only=True):
    """A request to the leader of the root group."""

    age_max_s: float


class TotalsReport(Report, frozen=True, kw_only=True):
    """The statistics of the groups that replied, and the state of all groups with the busiest partitions."""

    figures: dict[int, GroupStatistics]
    listing: PartitionsReport


class ServedReport(Report, frozen=True, kw_only=True):
    """The partitions that a group serves, with the inode number of the directory and the generation of each."""

    partitions: dict[int, tuple[int, int]]
    removed: tuple[int, ...]


class SyncReport(Report, frozen=True, kw_only=True):
    """The result of one round of `dwd.partitions.feature_sync`."""

    problems: dict[int, str] = msgspec.field(default_factory=dict)  # by group
    counting: tuple[int, ...] = ()  # the quotas whose usage is not complete yet
    with_quotas: tuple[int, ...] = ()  # the partitions of other groups that have quotas of their own


class SampleReport(Report, frozen=True, kw_only=True):
    """The segments of a group that the security audit has read."""

    count: int
    plaintext: tuple[int, ...]


SYNC: Final = AdminCommand("partition sync", "", Request, SyncReport, Permission.OWN, AuditClass.NONE)
SAMPLE: Final = AdminCommand("partition sample", "", Request, SampleReport, Permission.OWN, AuditClass.NONE)
STATISTICS: Final = AdminCommand("partition figures", "", Request, GroupStatistics, Permission.OWN, AuditClass.NONE)
TOTALS: Final = AdminCommand("partition totals", "", TotalsRequest, TotalsReport, Permission.OWN, AuditClass.NONE)
SERVED: Final = AdminCommand("partition served", "", Request, ServedReport, Permission.OWN, AuditClass.NONE)
