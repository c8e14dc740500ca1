"""The calls by which every node learns the statistics of all groups. They are made only between daemons."""

from typing import Final

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.partitions import PartitionsReport
from dwd.wire.admin.protection import HealReport, ScrubReport
from dwd.wire.admin.reports import ConversionProgress, MigrationProgress, Report, SegmentsStatus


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


STATISTICS: Final = AdminCommand("partition figures", "", Request, GroupStatistics, Permission.OWN, AuditClass.NONE)
TOTALS: Final = AdminCommand("partition totals", "", TotalsRequest, TotalsReport, Permission.OWN, AuditClass.NONE)
SERVED: Final = AdminCommand("partition served", "", Request, ServedReport, Permission.OWN, AuditClass.NONE)
