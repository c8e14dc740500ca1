"""Admin commands for retention periods and legal holds."""

from typing import Annotated, Final

import msgspec

from dwd.model.errors import Refusal
from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, Scheduling, argument, option
from dwd.wire.admin.reports import Report, Seconds, UnixTime

DEFAULT_HOLD: Final = "default"
_Path = Annotated[str, argument("a file, or a directory with everything below it", PathKind.VOLUME)]
_Name = Annotated[str, option("the name of the hold, such as a case number")]


class RetentionChangeReport(Report, frozen=True, kw_only=True):
    """The files and directories whose retention or holds were changed."""

    path: str
    until: UnixTime | None  # of `retention set`
    hold: str | None  # of `retention hold` and `retention release`
    files: int
    directories: int
    unchanged: int
    problems: tuple[str, ...]  # truncated
    problems_total: int
    warnings: tuple[str, ...]
    dry_run: bool

    @property
    def clean(self) -> bool:
        """Whether every file was handled."""
        return not self.problems_total


class HoldRow(msgspec.Struct, frozen=True, kw_only=True):
    """One legal hold."""

    name: str
    reason: str
    placed: UnixTime
    inodes: int  # in the whole volume


class RetentionReport(Report, frozen=True, kw_only=True):
    """The protection of a file, of a directory tree, or of the volume."""

    path: str | None  # None: the volume
    sealed: bool | None  # the path itself cannot be changed
    until: UnixTime | None  # the end of its own retention period
    expires: UnixTime | None  # the same, allowing for the lag of the retention clock
    sealed_files: int
    sealed_directories: int
    unsealed_files: int | None  # None: not counted
    retained: int  # files and directories with a retention period
    on_hold: int  # files and directories under a legal hold
    clock_lag_s: Seconds
    holds: tuple[HoldRow, ...]


class RetentionSetRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd retention set`."""

    path: _Path
    period: Annotated[str, option("retain for this long from now, such as 7y, 6mo or 90d")] = msgspec.field(
        default="", name="for"
    )
    until: Annotated[
        str, option("retain until this date or time, such as 2035-01-01 (UTC unless it has an offset)")
    ] = ""
    only_new: Annotated[bool, option("do not extend the retention of files that already have one")] = False
    min_age: Annotated[str, option("skip whatever has changed more recently than this, such as 1h")] = ""
    dry_run: Annotated[bool, option("count the files without protecting them")] = False

    @property
    def endangers(self) -> bool:
        """Whether the request needs confirmation."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "cannot be undone: nobody can change or delete the files until their retention ends"

    def check_repeatable(self) -> None:
        """Refuse a schedule that would extend every file's retention at each run."""
        if self.period and not self.only_new:
            raise Refusal("a scheduled `retention set --for` needs --only-new; otherwise no retention would ever end")


class HoldRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd retention hold`."""

    path: _Path
    name: _Name = DEFAULT_HOLD
    reason: Annotated[str, option("a note that is kept with a new hold")] = ""
    dry_run: Annotated[bool, option("count the files without holding them")] = False


class ReleaseRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd retention release`."""

    path: _Path
    name: _Name = DEFAULT_HOLD
    dry_run: Annotated[bool, option("count the files without releasing them")] = False

    @property
    def endangers(self) -> bool:
        """Whether the request needs confirmation."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "allows files with no other hold or retention to be changed and deleted"


class RetentionShowRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd retention show`."""

    path: Annotated[str, argument("a file or directory (default: the totals of the volume)", PathKind.VOLUME)] = ""


RETENTION_SET: Final = AdminCommand(
    "retention set", "make files unchangeable until a date; retention can be extended but never shortened",
    RetentionSetRequest, RetentionChangeReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
    scheduling=Scheduling.ON_LEADER,
)  # fmt: skip
RETENTION_HOLD: Final = AdminCommand(
    "retention hold", "make files unchangeable until the legal hold is released",
    HoldRequest, RetentionChangeReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
RETENTION_RELEASE: Final = AdminCommand(
    "retention release", "release files from a legal hold; their retention and other holds remain",
    ReleaseRequest, RetentionChangeReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip
RETENTION_SHOW: Final = AdminCommand(
    "retention show", "show the retention and legal holds of a path or of the volume",
    RetentionShowRequest, RetentionReport, Permission.OWN, AuditClass.READ, streams=True,
)  # fmt: skip

COMMANDS: Final = (RETENTION_SET, RETENTION_HOLD, RETENTION_RELEASE, RETENTION_SHOW)
