"""Admin commands for the trash."""

from typing import Annotated, Final, Literal

import msgspec

from dwd.model.quantities import Unit
from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports import ByteCount, Report, UnixTime


class TrashStatusReport(Report, frozen=True, kw_only=True):
    """The setting and the size of the trash."""

    enabled: bool
    days: float
    inodes: int
    bytes: ByteCount  # counted as free space


class TrashRow(msgspec.Struct, frozen=True, kw_only=True):
    """A removed file, or a directory with everything that was removed together with it."""

    path: str
    type: Literal["file", "directory", "symlink", "special"]
    removed: UnixTime
    expires: UnixTime
    items: int
    bytes: ByteCount
    id: str  # for `dwd trash restore --id`


class TrashReport(Report, frozen=True, kw_only=True):
    """The contents of the trash, newest first."""

    entries: tuple[TrashRow, ...]
    entries_total: int


class TrashRestoreReport(Report, frozen=True, kw_only=True):
    """The result of a restore from the trash."""

    path: str
    files: int  # including links and special files
    directories: int
    bytes: ByteCount
    warnings: tuple[str, ...]
    problems: tuple[str, ...]
    problems_total: int
    dry_run: bool

    @property
    def clean(self) -> bool:
        """Whether everything was restored."""
        return not self.problems_total


class TrashEmptyReport(Report, frozen=True, kw_only=True):
    """What has been deleted permanently."""

    items: int
    bytes: ByteCount
    dry_run: bool


class TrashSetRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd trash set`."""

    days: Annotated[float, option("keep files that are removed from now on for this long; 0: off", unit=Unit.DAYS)]


class TrashStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd trash status`."""


class TrashListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd trash ls`."""

    path: Annotated[str, argument("list only what was at or below this path", PathKind.VOLUME)] = "/"
    all: Annotated[bool, option("also list the contents of removed directories")] = False
    limit: Annotated[int, option("list at most this many entries"), msgspec.Meta(ge=0, le=10_000)] = 100


class TrashRestoreRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd trash restore`."""

    path: Annotated[str, argument("undo the latest removal at or below this path", PathKind.VOLUME)]
    to: Annotated[str, option("the new path (default: the original path)", PathKind.VOLUME)] = ""
    since: Annotated[str, option("instead, undo all removals within this time, such as 10m or 2h")] = ""
    id: Annotated[str, option("instead, undo the removal that `dwd trash ls` shows with this id")] = ""
    dry_run: Annotated[bool, option("count what would be restored, without changing anything")] = False


class TrashEmptyRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd trash empty`."""

    path: Annotated[str, argument("delete only what was at or below this path", PathKind.VOLUME)] = "/"
    dry_run: Annotated[bool, option("count what would be deleted, without changing anything")] = False

    @property
    def endangers(self) -> bool:
        """True except for a dry run."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk."""
        return "permanently deletes removed files"


TRASH_SET: Final = AdminCommand(
    "trash set", "set how long removed files can be restored",
    TrashSetRequest, TrashStatusReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
TRASH_STATUS: Final = AdminCommand(
    "trash status", "show the period and the size of the trash",
    TrashStatusRequest, TrashStatusReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
TRASH_LS: Final = AdminCommand(
    "trash ls", "list the removed files and directories",
    TrashListRequest, TrashReport, Permission.OWN, AuditClass.READ, streams=True,
)  # fmt: skip
TRASH_RESTORE: Final = AdminCommand(
    "trash restore", "bring back a removed file or directory tree; nothing is overwritten",
    TrashRestoreRequest, TrashRestoreReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
TRASH_EMPTY: Final = AdminCommand(
    "trash empty", "delete removed files permanently",
    TrashEmptyRequest, TrashEmptyReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip

COMMANDS: Final = (TRASH_SET, TRASH_STATUS, TRASH_LS, TRASH_RESTORE, TRASH_EMPTY)


class GroupTrashRequest(Request, frozen=True, kw_only=True):
    """An internal request about one group's part of the trash. Each field is optional."""

    start: bytes = b""  # return a page of table 0 from this key on
    directories: tuple[int, ...] = ()  # return the names of those that exist
    purge: tuple[bytes, ...] = ()  # this and the next: as in PurgeTrash
    hide: tuple[bytes, ...] = ()


class PurgedRemovals(msgspec.Struct, frozen=True):
    """The times, in ns since 1970, of the latest removals that have expired or were purged for space."""

    by_actor: dict[int, int] = {}
    others: int = 0  # applies to every actor


class GroupTrashReport(Report, frozen=True, kw_only=True):
    """One group's reply."""

    period_s: int
    rows: tuple[tuple[bytes, bytes], ...]
    names: dict[int, tuple[int, bytes]]  # the parent and the name of each directory
    purged: PurgedRemovals = PurgedRemovals()


GROUP_TRASH: Final = AdminCommand(
    "group trash", "read or purge one group's part of the trash",
    GroupTrashRequest, GroupTrashReport, Permission.OWN, AuditClass.NONE,
)  # fmt: skip
