"""Admin commands for snapshots."""

from typing import Annotated, Final, Literal

import msgspec

from dwd.model.errors import Refusal
from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, Scheduling, argument, option
from dwd.wire.admin.reports import ByteCount, Report, UnixTime


class SnapshotRow(msgspec.Struct, frozen=True, kw_only=True):
    """One snapshot."""

    name: str
    id: int
    created: UnixTime
    expires: UnixTime | None
    series: str
    inodes: int


class SnapshotsReport(Report, frozen=True, kw_only=True):
    """The snapshots of the volume, oldest first."""

    snapshots: tuple[SnapshotRow, ...]
    reclaiming: bool  # the space of deleted snapshots is still being freed


class SnapshotCreateReport(Report, frozen=True, kw_only=True):
    """A new snapshot."""

    name: str
    id: int
    created: UnixTime
    expires: UnixTime | None
    removed: tuple[str, ...]  # older snapshots of its series
    warnings: tuple[str, ...]


class SnapshotRemoveReport(Report, frozen=True, kw_only=True):
    """Deleted snapshots."""

    removed: tuple[str, ...]
    dry_run: bool


class ChangeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One path that differs. `replaced` means that the name refers to another file."""

    change: Literal["added", "removed", "modified", "replaced"]
    type: Literal["file", "directory", "symlink", "special"]
    path: str


class SnapshotDiffReport(Report, frozen=True, kw_only=True):
    """The differences between two states of the volume."""

    changes: tuple[ChangeRow, ...]
    changes_total: int


class SnapshotRestoreReport(Report, frozen=True, kw_only=True):
    """The result of copying from a snapshot."""

    path: str
    files: int  # copied, including links and special files
    directories: int
    bytes: ByteCount
    unchanged: int
    replaced: int
    problems: tuple[str, ...]
    problems_total: int
    dry_run: bool

    @property
    def clean(self) -> bool:
        """Whether everything was restored."""
        return not self.problems_total


class SnapshotCreateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd snapshot create`."""

    name: Annotated[str, argument("the snapshot's name (default: the current time)")] = ""
    keep: Annotated[
        int | None, option("treat NAME as a series: append the time, and delete all but this many of its snapshots")
    ] = None
    expire: Annotated[str, option("delete the snapshot after this long, such as 12h or 30d")] = ""

    def check_repeatable(self) -> None:
        """Require unique names and retention."""
        if self.keep is None and (self.name or not self.expire):
            raise Refusal("a scheduled snapshot needs retention: give NAME --keep N, or --expires without a name")


class SnapshotListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd snapshot ls`."""


class SnapshotRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd snapshot rm`."""

    name: Annotated[tuple[str, ...], argument("the snapshots to delete")]
    dry_run: Annotated[bool, option("show what would be deleted, without changing anything")] = False

    @property
    def endangers(self) -> bool:
        """True except for a dry run."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk."""
        return "permanently deletes the file versions that only these snapshots hold"


class SnapshotDiffRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd snapshot diff`."""

    old: Annotated[str, argument("the snapshot to compare")]
    new: Annotated[str, argument("another snapshot (default: the current files)")] = ""
    path: Annotated[str, option("compare only this file or directory", PathKind.VOLUME)] = "/"
    limit: Annotated[int, option("list at most this many changes"), msgspec.Meta(ge=0)] = 1000
    offset: Annotated[int, option("skip this many changes first"), msgspec.Meta(ge=0)] = 0


class SnapshotRestoreRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd snapshot restore`."""

    name: Annotated[str, argument("the snapshot")]
    path: Annotated[str, argument("the file or directory to restore", PathKind.VOLUME)]
    to: Annotated[str, option("the path of the copy (default: the original path)", PathKind.VOLUME)] = ""
    overwrite: Annotated[bool, option("replace existing files; files that the snapshot lacks are kept")] = False
    dry_run: Annotated[bool, option("count what would be copied, without changing anything")] = False

    @property
    def endangers(self) -> bool:
        """Whether existing files may be replaced."""
        return self.overwrite and not self.dry_run

    @property
    def risk(self) -> str:
        """The risk."""
        return "replaces current files with their versions in the snapshot"


SNAPSHOT_CREATE: Final = AdminCommand(
    "snapshot create", "take a read-only snapshot of the whole volume",
    SnapshotCreateRequest, SnapshotCreateReport, Permission.OWN, AuditClass.CHANGE, scheduling=Scheduling.ON_LEADER,
)  # fmt: skip
SNAPSHOT_LS: Final = AdminCommand(
    "snapshot ls", "list the snapshots",
    SnapshotListRequest, SnapshotsReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
SNAPSHOT_RM: Final = AdminCommand(
    "snapshot rm", "delete snapshots; their space is freed in the background",
    SnapshotRemoveRequest, SnapshotRemoveReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
SNAPSHOT_DIFF: Final = AdminCommand(
    "snapshot diff", "list the paths that have changed since a snapshot",
    SnapshotDiffRequest, SnapshotDiffReport, Permission.OWN, AuditClass.READ, streams=True,
)  # fmt: skip
SNAPSHOT_RESTORE: Final = AdminCommand(
    "snapshot restore", "copy a file or directory tree from a snapshot into the volume",
    SnapshotRestoreRequest, SnapshotRestoreReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip

COMMANDS: Final = (SNAPSHOT_CREATE, SNAPSHOT_LS, SNAPSHOT_RM, SNAPSHOT_DIFF, SNAPSHOT_RESTORE)
