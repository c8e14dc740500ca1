"""The commands `dwd sql` and `dwd usage`."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    argument,
    option,
)
from dwd.wire.admin.reports import ByteCount, Report, Seconds, UnixTime

ROWS_DEFAULT: Final = 1000
TIMEOUT_S_DEFAULT: Final = 10
USAGE_ROWS_MAX: Final = 100

Cell: TypeAlias = int | float | str | None
RowLimit: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=100_000)]
Timeout: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=120)]
_Fresh: TypeAlias = Annotated[bool, option("include every change made so far, instead of reusing recent data")]


class SqlRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd sql`."""

    query: Annotated[str, argument("one SELECT statement")]
    param: Annotated[tuple[str, ...], option("the value of the next placeholder; repeat for each")] = ()
    bind: Annotated[str, option("all values, as a JSON array for ? or a JSON object for :name")] = ""
    fresh: _Fresh = False
    format: Annotated[Literal["table", "json", "csv"], option("the output format (default: table)")] = "table"
    limit: Annotated[RowLimit, option("the maximum number of rows (default: 1000)")] = ROWS_DEFAULT
    timeout: Annotated[Timeout, option("the time limit of the query in seconds (default: 10)")] = TIMEOUT_S_DEFAULT


class SqlReport(Report, frozen=True, kw_only=True):
    """The result of a query."""

    columns: tuple[str, ...]
    rows: tuple[tuple[Cell, ...], ...]
    as_of: UnixTime
    age_s: Seconds
    truncated: bool = False  # further rows were left out; a warning says why
    warnings: tuple[str, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether the result has all of its rows."""
        return not self.truncated


class UsageRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd usage`."""

    path: Annotated[str, argument("a directory (default: the volume's root)", PathKind.VOLUME)] = "/"
    limit: Annotated[
        int, msgspec.Meta(ge=1, le=USAGE_ROWS_MAX), option("the number of subdirectories (default: 20)")
    ] = 20
    fresh: _Fresh = False
    cached: Annotated[bool, option("show the latest data, however old, and never read the metadata again")] = False


class UsageRow(msgspec.Struct, frozen=True, kw_only=True):
    """The totals of everything below a directory. A file with several links counts once."""

    path: str
    allocated: ByteCount
    size: ByteCount
    files: int
    directories: int


class UsageReport(Report, frozen=True, kw_only=True):
    """A directory and its largest subdirectories. With `cached`, `total` and `as_of` are None if there is no data."""

    total: UsageRow | None = None
    largest: tuple[UsageRow, ...] = ()
    more: bool = False  # it has further subdirectories
    as_of: UnixTime | None = None
    age_s: Seconds | None = None
    warnings: tuple[str, ...] = ()


SQL: Final = AdminCommand(
    "sql", "run a read-only SQL query over files, storage and the audit log; exit code 1 if rows were left out",
    SqlRequest, SqlReport, Permission.OWN, AuditClass.READ, streams=True, delegation=Delegation.AUDITORS,
)  # fmt: skip
USAGE: Final = AdminCommand(
    "usage", "show the largest subdirectories of a directory",
    UsageRequest, UsageReport, Permission.OWN, AuditClass.READ, streams=True, delegation=Delegation.AUDITORS,
)  # fmt: skip
COMMANDS: Final = (SQL, USAGE)
