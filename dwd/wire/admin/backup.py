"""Admin commands for backups."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.errors import Refusal
from dwd.model.quantities import parse_duration
from dwd.wire.admin.command import (
    AdminCommand,
    AnyAdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    Scheduling,
    argument,
    option,
)
from dwd.wire.admin.keys import KeyCommand
from dwd.wire.admin.reports import ByteCount, Report, UnixTime

STANDARD_STREAM: Final = "-"

_Target: TypeAlias = Annotated[str, argument("a directory or s3://BUCKET/PREFIX", PathKind.TARGET)]
_Source: TypeAlias = Annotated[
    str, argument("a directory, s3://BUCKET/PREFIX, an exported file, or - for standard input", PathKind.TARGET)
]
_Key: TypeAlias = Annotated[
    str, option("accept only these signers: a file from `dwd backup key`, or a fingerprint", PathKind.TARGET)
]
_Backup: TypeAlias = Annotated[str, option("the id of the backup (default: the latest)")]
_Wait: TypeAlias = Annotated[str, option("how long to wait if the target is locked, such as 30s or 2h")]
_COUNT: Final = msgspec.Meta(ge=0, le=1_000_000)


def _check_target(target: str) -> None:
    if target == STANDARD_STREAM:
        raise Refusal("a scheduled command has no standard input or output; give a directory or an s3:// URL")


class BackupCreateRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd backup create`. Defaults are not sent, because an older daemon refuses fields that it lacks."""

    target: _Target
    full: Annotated[bool, option("send every object again, even if the target has it")] = False
    wait: _Wait = "1m"
    key_file: Annotated[
        str | None, option("file with a root key that encrypts the backup of an unencrypted volume", PathKind.FOLDER)
    ] = None
    key_command: KeyCommand = None

    def check_repeatable(self) -> None:
        """Refuse a standard stream or an invalid duration."""
        _check_target(self.target)
        parse_duration(self.wait)


class BackupCreateReport(Report, frozen=True, kw_only=True):
    """A completed backup."""

    id: str
    created: UnixTime
    inodes: int
    data_bytes: ByteCount
    objects: int
    sent_objects: int
    sent_bytes: ByteCount
    merkle_root: str
    signer: str
    archived_objects: int = 0  # those that it shares with earlier backups, and that are known to be archived
    omitted: tuple[str, ...] = ()  # secrets and audit logs that the backup lacks
    warnings: tuple[str, ...] = ()
    unreadable_segments: int = 0  # that the volume could not supply
    damaged_files: tuple[str, ...] = ()  # up to 100 of those with data in them

    @property
    def clean(self) -> bool:
        """Whether all files are complete."""
        return not self.unreadable_segments


class BackupListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup ls`."""

    target: _Source


class BackupRow(msgspec.Struct, frozen=True, kw_only=True):
    """One backup."""

    id: str
    created: UnixTime
    inodes: int
    data_bytes: ByteCount
    node: int
    volume: str
    signer: str
    encrypted: bool = False
    complete: bool = True  # otherwise it lacks data that the volume could not read


class BackupListReport(Report, frozen=True, kw_only=True):
    """The backups in a target, oldest first."""

    backups: tuple[BackupRow, ...]
    problems: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether every manifest is intact."""
        return not self.problems


class BackupVerifyRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup verify`."""

    target: _Source
    backup: Annotated[str, option("verify only the backup with this id, or latest (default: all)")] = ""
    key: _Key = ""
    max_age: Annotated[str, option("report a problem if the newest backup is older than this, such as 26h")] = ""
    key_file: Annotated[
        str | None, option("file with the root key, to name the files that damage affects", PathKind.FOLDER)
    ] = None
    key_command: KeyCommand = None

    def check_repeatable(self) -> None:
        """Refuse a standard stream or an invalid duration."""
        _check_target(self.target)
        if self.max_age:
            parse_duration(self.max_age)


class BackupVerifyReport(Report, frozen=True, kw_only=True):
    """The result of reading backups in full."""

    verified: tuple[str, ...]  # the ids of the intact backups
    newest: UnixTime | None
    objects: int
    read_bytes: ByteCount
    signers: tuple[str, ...]
    pinned: bool
    problems: tuple[str, ...]
    affected_files: tuple[str, ...]  # some of those in the newest damaged backup
    archived_objects: int = 0  # these could not be read
    warnings: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether no problem was found."""
        return not self.problems


class BackupRestoreRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup restore`."""

    target: _Source
    backup: _Backup = ""
    key: _Key = ""
    path: Annotated[str, option("restore only this file or directory of the volume", PathKind.VOLUME_TEXT)] = ""
    to: Annotated[str, option("with --path: the directory on this host that receives it", PathKind.FOLDER)] = ""
    bricks: Annotated[int | None, option("number of bricks to create in the data directory")] = None
    brick: Annotated[tuple[str, ...], option("a brick directory; repeat for each brick")] = ()
    protection: Annotated[str, option("protection mode of the new volume (default: that of the original)")] = ""
    key_file: Annotated[
        str | None, option("file with the root key of the backup; it also encrypts the new volume", PathKind.FOLDER)
    ] = None
    key_command: KeyCommand = None
    compression: Annotated[str | None, option("none or zstd (default: that of the original)")] = None
    emergency_access: Annotated[str, option("restore protected files without a grant, and record this reason")] = ""
    metadata_only: Annotated[bool, option("write no file data; add nodes, and then run `dwd backup fill`")] = False


class BackupRestoreReport(Report, frozen=True, kw_only=True):
    """A completed restore."""

    id: str
    created: UnixTime
    data: str
    volume: str  # of the new volume
    source_volume: str
    protection: str
    inodes: int
    data_bytes: ByteCount
    signer: str
    pinned: bool
    audit_logs: tuple[str, ...] = ()
    omitted: tuple[str, ...] = ()  # secrets and audit logs that the backup lacks
    review: tuple[str, ...] = ()  # what is suspended, and the protections that are newer than the backup
    warnings: tuple[str, ...]
    resumed_segments: int = 0  # that an interrupted restore had written
    unreadable_segments: int = 0  # that the volume could not supply
    damaged_files: tuple[str, ...] = ()  # up to 100 of those with data in them

    @property
    def clean(self) -> bool:
        """Whether all files are complete."""
        return not self.unreadable_segments


class BackupFillRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup fill`."""

    target: Annotated[str, argument("a directory or s3://BUCKET/PREFIX that every daemon can read", PathKind.TARGET)]
    key_file: Annotated[
        str | None, option("file with the root key of the backup (default: that of the volume)", PathKind.FOLDER)
    ] = None
    key_command: KeyCommand = None


class BackupFillReport(Report, frozen=True, kw_only=True):
    """A completed pass over the segments of a backup."""

    id: str
    filled_segments: int
    skipped_segments: int  # stored by an earlier run, or deleted since the restore
    unreadable_segments: int  # that the original volume could not supply
    problems: tuple[str, ...]  # up to 100 objects that are damaged or missing
    problems_total: int
    warnings: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether all files are complete."""
        return not (self.problems_total or self.unreadable_segments)


class BackupPathReport(Report, frozen=True, kw_only=True):
    """The result of `dwd backup restore --path`."""

    id: str
    created: UnixTime
    restored: str  # the new path on this host; empty if nothing could be restored
    files: int  # including links and special files
    directories: int
    data_bytes: ByteCount
    read_bytes: ByteCount  # of the backup's metadata and segments
    signer: str
    pinned: bool
    problems: tuple[str, ...]
    problems_total: int
    warnings: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether everything was restored."""
        return not self.problems_total


class BackupPruneRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup prune`."""

    target: _Target
    keep_last: Annotated[int, option("keep this many of the newest backups"), _COUNT] = 0
    keep_daily: Annotated[int, option("keep the newest backup of this many days"), _COUNT] = 0
    keep_weekly: Annotated[int, option("keep the newest backup of this many weeks"), _COUNT] = 0
    keep_monthly: Annotated[int, option("keep the newest backup of this many months"), _COUNT] = 0
    keep_within: Annotated[str, option("keep the backups taken within this time of the newest, such as 7d")] = ""
    remove: Annotated[tuple[str, ...], option("remove the backup with this id, even if it is damaged; repeatable")] = ()
    key: _Key = ""
    wait: _Wait = "1m"
    dry_run: Annotated[bool, option("show what would be removed, and change nothing")] = False

    @property
    def endangers(self) -> bool:
        """Whether anything would be deleted."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """What confirmation is needed for."""
        return "deletes backups permanently"

    def check_repeatable(self) -> None:
        """Refuse a standard stream, an invalid duration or the removal of a particular backup."""
        _check_target(self.target)
        for duration in filter(None, (self.wait, self.keep_within)):
            parse_duration(duration)
        if self.remove:
            raise Refusal("--remove can succeed only once; schedule --keep options instead")


class BackupPruneReport(Report, frozen=True, kw_only=True):
    """What pruning removed, or would remove."""

    dry_run: bool
    kept: tuple[str, ...]
    removed: tuple[str, ...]
    removed_objects: int
    freed_bytes: ByteCount


class BackupExportRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup export`."""

    target: _Target
    file: Annotated[str, argument("a new file, a device, or - for standard output", PathKind.TARGET)]
    backup: _Backup = ""
    key: _Key = ""


class BackupExportReport(Report, frozen=True, kw_only=True):
    """A completed export."""

    id: str
    written_bytes: ByteCount
    signer: str
    pinned: bool


class BackupKeyRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd backup key`."""


class BackupKeyReport(Report, frozen=True, kw_only=True):
    """The public keys that sign a volume's backups."""

    fingerprints: tuple[str, ...]
    pem: str


class AuditLogsRequest(Request, frozen=True, kw_only=True):
    """A request for the audit logs that a backup should contain."""


class AuditLogHeader(msgspec.Struct, frozen=True, kw_only=True):
    """One audit log. Backups store it."""

    node: int
    log: str
    origin: str
    size: int  # in records
    files: tuple[int, ...]  # the first record of each
    anchor: bytes  # the document


class AuditLogsReport(Report, frozen=True, kw_only=True):
    """The audit logs of a cluster or, in reply to another node, of one node."""

    logs: tuple[AuditLogHeader, ...] = ()
    omitted: tuple[str, ...] = ()


class AuditBlocksRequest(Request, frozen=True, kw_only=True):
    """A request for the blocks of one file of an audit log, up to record `size`."""

    node: int
    log: str
    file: int
    offset: Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
    size: int


class AuditBlocksReport(Report, frozen=True, kw_only=True):
    """Decrypted blocks."""

    blocks: tuple[bytes, ...]
    next_offset: int | None = None


class SuspendedListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd suspended ls`."""


class SuspendedRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd suspended rm`."""

    kind: Annotated[Literal["all", "user", "schedule", "receiver", "sink"], argument("the kind of item")]
    name: Annotated[str | None, argument("one item (default: all of that kind)")] = None
    dry_run: Annotated[bool, option("show the items, and change nothing")] = False

    @property
    def endangers(self) -> bool:
        """Whether anything would change."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """What confirmation is needed for."""
        return "deletes the suspended items"


class SuspendedResumeRequest(SuspendedRequest, frozen=True, kw_only=True):
    """Arguments of `dwd suspended resume`."""

    revoke: Annotated[tuple[str, ...], option("leave out the credential with this access key; repeatable")] = ()
    revoke_all: Annotated[bool, option("leave out all credentials and grants of the users")] = False

    @property
    def risk(self) -> str:
        """What confirmation is needed for."""
        return "activates credentials, grants and settings that may have been revoked since they were saved"


class SuspendedRow(msgspec.Struct, frozen=True, kw_only=True):
    """A user, schedule, alert receiver or audit sink."""

    kind: str
    name: str
    detail: str


class SuspendedReport(Report, frozen=True, kw_only=True):
    """The suspended items, or those that were resumed or removed."""

    items: tuple[SuspendedRow, ...]
    dry_run: bool = False


BACKUP_CREATE: Final = AdminCommand(
    "backup create", "back up the volume, sending only what the target lacks",
    BackupCreateRequest, BackupCreateReport, Permission.OWN, AuditClass.READ,
    streams=True, scheduling=Scheduling.ON_NODE,
)  # fmt: skip
BACKUP_LS: Final = AdminCommand(
    "backup ls", "list the backups in a target; needs no daemon",
    BackupListRequest, BackupListReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
BACKUP_VERIFY: Final = AdminCommand(
    "backup verify", "check signatures and read all data; exit code 1 if problems are found; needs no daemon",
    BackupVerifyRequest, BackupVerifyReport, Permission.OWN, AuditClass.READ,
    streams=True, scheduling=Scheduling.ON_NODE,
)  # fmt: skip
BACKUP_RESTORE: Final = AdminCommand(
    "backup restore", "copy one --path out of a backup, or create a new volume in the empty directory --data",
    BackupRestoreRequest, BackupRestoreReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
BACKUP_FILL: Final = AdminCommand(
    "backup fill", "store the file data of a volume that was restored with --metadata-only, on all its nodes",
    BackupFillRequest, BackupFillReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
BACKUP_PRUNE: Final = AdminCommand(
    "backup prune", "remove the backups that no --keep option selects, and unreferenced data; needs no daemon",
    BackupPruneRequest, BackupPruneReport, Permission.OWN, AuditClass.DESTRUCTIVE,
    streams=True, scheduling=Scheduling.ON_NODE,
)  # fmt: skip
BACKUP_EXPORT: Final = AdminCommand(
    "backup export", "write one backup as a single stream for offline media; needs no daemon",
    BackupExportRequest, BackupExportReport, Permission.OWN, AuditClass.READ, streams=True,
)  # fmt: skip
BACKUP_KEY: Final = AdminCommand(
    "backup key", "print the public keys that sign this volume's backups, as PEM",
    BackupKeyRequest, BackupKeyReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
SUSPENDED_LS: Final = AdminCommand(
    "suspended ls", "list the users, schedules, alert receivers and audit sinks that a restore has suspended",
    SuspendedListRequest, SuspendedReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
SUSPENDED_RESUME: Final = AdminCommand(
    "suspended resume", "activate suspended users, schedules, alert receivers or audit sinks",
    SuspendedResumeRequest, SuspendedReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
SUSPENDED_RM: Final = AdminCommand(
    "suspended rm", "delete suspended users, schedules, alert receivers or audit sinks",
    SuspendedRequest, SuspendedReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip

# Sent by `dwd backup create` and between nodes; not in the registry.
AUDIT_LOGS: Final = AdminCommand(
    "backup audit logs", "list the audit logs for a backup",
    AuditLogsRequest, AuditLogsReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
AUDIT_BLOCKS: Final = AdminCommand(
    "backup audit blocks", "return the next blocks of an audit log",
    AuditBlocksRequest, AuditBlocksReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = (
    *(BACKUP_CREATE, BACKUP_LS, BACKUP_VERIFY, BACKUP_RESTORE, BACKUP_FILL, BACKUP_PRUNE, BACKUP_EXPORT, BACKUP_KEY),
    *(SUSPENDED_LS, SUSPENDED_RESUME, SUSPENDED_RM),
)
