"""Admin commands for the audit log and its SIEM sinks, and the call by which gateways deliver their events."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.mount_audit import FileAccess
from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    Scheduling,
    argument,
    option,
)
from dwd.wire.admin.reports import Report, Seconds, UnixTime

EventKind: TypeAlias = Literal["admin", "auth", "access", "finding", "system"]
SinkFormat: TypeAlias = Literal["ocsf", "cef"]
TimeMs: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 47)]  # since 1970; the limit keeps it a valid date
_Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_Days: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=36_500)]
_Entries: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1_000_000_000)]
OK: Final = "ok"
WRONG_CREDENTIAL: Final = "unauthenticated"  # the outcome that counts toward throttling
THROTTLED: Final = "throttled"
_LOG: Final = "an earlier log of this node, as `dwd audit status` lists it (default: the current log)"
_TIME: Final = "a date or time such as 2030-01-31T12:00 (UTC unless it has an offset), or an age such as 2h"


class GatewayEvent(msgspec.Struct, frozen=True, array_like=True):
    """An event in a gateway. Paths are raw bytes, which the daemon escapes."""

    time_ms: TimeMs
    kind: Literal["auth", "access", "system"]
    via: str
    action: str
    outcome: str
    user: str = ""
    source: str = ""
    path: bytes = b""
    target: bytes = b""  # of a rename or copy
    detail: dict[str, str] = {}


class AuditSubmitRequest(Request, frozen=True, kw_only=True):
    """A batch of events from a gateway."""

    events: tuple[GatewayEvent, ...] = ()
    dropped: Annotated[int, msgspec.Meta(ge=0)] = 0  # events that did not fit in the gateway's queue


class AuditSubmitReport(Report, frozen=True, kw_only=True):
    """The reply to a batch, which is sent once its events are durable."""

    recorded: bool  # False if the cluster version has no audit log
    blocks: tuple[tuple[str, str, float], ...]  # the newest throttled principals, with source and remaining seconds


class AuditListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit ls`."""

    kind: Annotated[Literal[EventKind, "all"], option("only events of this kind")] = "all"
    user: Annotated[str, option("only events of this user")] = ""
    source: Annotated[str, option("only events from this address")] = ""
    action: Annotated[str, option("only actions that begin with this text")] = ""
    path: Annotated[str, option("only events at or below this path", PathKind.VOLUME_TEXT)] = ""
    failed: Annotated[bool, option("only events whose outcome is not ok")] = False
    since: Annotated[str, option(f"only events from then on: {_TIME}")] = ""
    until: Annotated[str, option("only events before then")] = ""
    start: Annotated[_Number | None, option("list from this record number on (default: the newest records)")] = None
    limit: Annotated[int, option("list at most this many records (default: 50)"), msgspec.Meta(ge=1, le=1000)] = 50
    log: Annotated[str, option(_LOG)] = ""


class AuditRow(msgspec.Struct, frozen=True, kw_only=True):
    """One record."""

    seq: int
    time: UnixTime
    kind: EventKind
    user: str
    source: str
    via: str
    action: str
    path: str
    outcome: str
    detail: str  # a JSON object, or empty


class AuditListReport(Report, frozen=True, kw_only=True):
    """Records of one log, oldest first."""

    log: str
    records: tuple[AuditRow, ...]
    more: bool  # further records match: later ones with --start, otherwise earlier ones


class AuditVerifyRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit verify`."""

    export: Annotated[str, argument("verify this export, without a daemon (default: all nodes)", PathKind.FOLDER)] = ""
    key: Annotated[str, option("with an export, the SHA256: fingerprint of the key that must have signed it")] = ""


class LogRow(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one log."""

    node: int
    log: str
    state: Literal["ok", "anchored", "damaged", "missing", "unreachable", "acknowledged"]
    records: int = 0  # including those that were pruned
    pruned: int = 0
    anchored: int = 0
    key: str = ""
    problem: str = ""


class AuditVerifyReport(Report, frozen=True, kw_only=True):
    """The result of verifying logs."""

    logs: tuple[LogRow, ...]

    @property
    def clean(self) -> bool:
        """Whether every log is intact, or its loss was acknowledged."""
        return all(row.state in {"ok", "acknowledged"} for row in self.logs)


class AuditExportRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit export`."""

    folder: Annotated[str, argument("a new or empty directory", PathKind.FOLDER)]
    log: Annotated[str, option(_LOG)] = ""


class ExportHeader(Report, frozen=True, kw_only=True):
    """Everything in an export but its records."""

    node: int
    origin: str
    public_key: bytes
    first: int
    subtrees: tuple[bytes, ...]  # the hashes that stand for the pruned records
    size: int
    root: bytes
    signature: bytes
    anchor_first: int
    anchor_size: int
    anchor_root: bytes


class AuditReadRequest(Request, frozen=True, kw_only=True):
    """A request for the next records of an export."""

    log: Annotated[str, option("the log")]
    start: Annotated[int, option("the first record"), msgspec.Meta(ge=0)]


class AuditReadReport(Report, frozen=True, kw_only=True):
    """Consecutive records in their canonical form."""

    records: tuple[bytes, ...]


class AuditStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit status`, `dwd audit failures` and `dwd audit sink ls`."""


class AuditStatusReport(Report, frozen=True, kw_only=True):
    """The settings, the state of this node's log, and the anchors of all logs."""

    retention_days: int
    mass_deletion: int
    log: str
    records: int
    dropped: int  # since the daemon started
    problem: str
    logs: tuple[LogRow, ...]


class AuditSetRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit set`."""

    retention_days: Annotated[_Days | None, option("keep records for this many days (initially 365)")] = None
    mass_deletion: Annotated[
        _Entries | None,
        option("report a mount or gateway that deletes this many entries in 5 minutes (initially 10000)"),
    ] = None
    dry_run: Annotated[bool, option("check and show the settings without changing them")] = False

    @property
    def endangers(self) -> bool:
        """Whether the settings are really changed."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "can weaken monitoring, and deletes the audit records that are older than the retention period"


class AuditSettingsReport(Report, frozen=True, kw_only=True):
    """The settings after a change."""

    retention_days: int
    mass_deletion: int
    dry_run: bool = False


class AuditAcknowledgeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit acknowledge`."""

    log: Annotated[str, argument("the missing or damaged log")]
    reason: Annotated[str, option("the explanation to record"), msgspec.Meta(min_length=1, max_length=200)]


class FailureRow(msgspec.Struct, frozen=True, kw_only=True):
    """The failed attempts of one principal, or of all (*), from one source."""

    principal: str
    user: str
    source: str
    failures: int
    last: UnixTime
    throttled: bool


class AuditFailuresReport(Report, frozen=True, kw_only=True):
    """Failed authentication on this node, most recent first."""

    failures: tuple[FailureRow, ...]


class SinkAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit sink add`. The files must exist on every node."""

    name: Annotated[str, argument("a name for the sink")]
    url: Annotated[str, argument("tls://HOST[:PORT] or tcp://HOST[:PORT] for syslog, or the URL of a webhook")]
    format: Annotated[SinkFormat, option("the format of events (default: ocsf)")] = "ocsf"
    ca_file: Annotated[str, option("the CA of the receiver (default: the system's CAs)", PathKind.FOLDER)] = ""
    cert_file: Annotated[str, option("a client certificate", PathKind.FOLDER)] = ""
    key_file: Annotated[str, option("its private key, unless it is in the same file", PathKind.FOLDER)] = ""
    auth_file: Annotated[str, option("a file with the Authorization header of a webhook", PathKind.FOLDER)] = ""


class SinkRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit sink rm`."""

    name: Annotated[str, argument("the sink")]
    dry_run: Annotated[bool, option("show the sink without removing it")] = False

    @property
    def endangers(self) -> bool:
        """Whether the sink is really removed."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "stops sending events to the sink, including those that it has not received yet"


class SinkRow(msgspec.Struct, frozen=True, kw_only=True):
    """One sink, and this node's progress in sending to it."""

    name: str
    url: str
    format: SinkFormat
    pending: int  # records whose delivery is not confirmed
    lag: Seconds  # the age of the oldest of them
    problem: str


class SinksReport(Report, frozen=True, kw_only=True):
    """All sinks, or the one that was added or removed."""

    sinks: tuple[SinkRow, ...]
    dry_run: bool = False


class DirectoryAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit directory add`."""

    path: Annotated[str, argument("the directory; / is the whole volume", PathKind.VOLUME)]


class DirectoryRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd audit directory rm`."""

    path: Annotated[str, argument("the directory, as `dwd audit directory ls` shows it", PathKind.VOLUME)]
    dry_run: Annotated[bool, option("show the directory without changing anything")] = False

    @property
    def endangers(self) -> bool:
        """Whether auditing really ends."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "stops recording the accesses to this directory through mounts"


class DirectoryRow(msgspec.Struct, frozen=True, kw_only=True):
    """One audited directory."""

    path: str  # when it was added
    inode: int
    since: UnixTime


class DirectoriesReport(Report, frozen=True, kw_only=True):
    """All audited directories, or the one that was removed."""

    directories: tuple[DirectoryRow, ...]
    whole_volume: bool  # a compliance profile audits every file
    dry_run: bool = False
    warnings: tuple[str, ...] = ()


class AccessRequest(Request, frozen=True, kw_only=True):
    """An access through a mount that a group process serves."""

    access: FileAccess


class AccessReport(Report, frozen=True, kw_only=True):
    """The reply to an access, which is sent once its record is durable."""

    valid_s: float  # 0 if it is denied


AUDIT_STATUS: Final = AdminCommand(
    "audit status", "show the audit settings and the anchored size and key of each log",
    AuditStatusRequest, AuditStatusReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
AUDIT_LS: Final = AdminCommand(
    "audit ls", "list the records of this node's audit log",
    AuditListRequest, AuditListReport, Permission.OWN, AuditClass.READ, streams=True, delegation=Delegation.AUDITORS,
)  # fmt: skip
AUDIT_VERIFY: Final = AdminCommand(
    "audit verify", "check the audit logs of all nodes, or an export; exit code 1 if one fails or cannot be checked",
    AuditVerifyRequest, AuditVerifyReport, Permission.OWN, AuditClass.READ, streams=True,
    scheduling=Scheduling.ON_LEADER, delegation=Delegation.AUDITORS,
)  # fmt: skip
AUDIT_EXPORT: Final = AdminCommand(
    "audit export", "write this node's audit log and its signed checkpoint to a directory, and verify them",
    AuditExportRequest, AuditVerifyReport, Permission.OWN, AuditClass.READ, delegation=Delegation.NEVER,
)  # fmt: skip
AUDIT_SET: Final = AdminCommand(
    "audit set", "change the retention period of audit records or the threshold for mass deletion",
    AuditSetRequest, AuditSettingsReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
AUDIT_ACKNOWLEDGE: Final = AdminCommand(
    "audit acknowledge", "record why an audit log is missing or damaged, so that verification passes again",
    AuditAcknowledgeRequest, AuditVerifyReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
AUDIT_FAILURES: Final = AdminCommand(
    "audit failures", "count this node's failed authentication by principal and source",
    AuditStatusRequest, AuditFailuresReport, Permission.OWN, AuditClass.READ, delegation=Delegation.AUDITORS,
)  # fmt: skip
SINK_ADD: Final = AdminCommand(
    "audit sink add", "send the audit records of every node to a SIEM",
    SinkAddRequest, SinksReport, Permission.OWN, AuditClass.CHANGE, delegation=Delegation.NEVER,
)  # fmt: skip
SINK_LS: Final = AdminCommand(
    "audit sink ls", "list the SIEM sinks and how far this node is behind",
    AuditStatusRequest, SinksReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.AUDITORS,
)  # fmt: skip
SINK_RM: Final = AdminCommand(
    "audit sink rm", "stop sending audit records to a SIEM",
    SinkRemoveRequest, SinksReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
DIRECTORY_ADD: Final = AdminCommand(
    "audit directory add", "record each open and change that mounts make at or below a directory",
    DirectoryAddRequest, DirectoriesReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
DIRECTORY_LS: Final = AdminCommand(
    "audit directory ls", "list the audited directories",
    AuditStatusRequest, DirectoriesReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.AUDITORS,
)  # fmt: skip
DIRECTORY_RM: Final = AdminCommand(
    "audit directory rm", "stop auditing a directory",
    DirectoryRemoveRequest, DirectoriesReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip

# These are served, but are not in the registry: gateways, `dwd audit export` and other nodes send them.
AUDIT_SUBMIT: Final = AdminCommand(
    "audit submit", "record the events of a gateway",
    AuditSubmitRequest, AuditSubmitReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
AUDIT_ACCESS: Final = AdminCommand(
    "audit access", "authorize and record an access for a group process",
    AccessRequest, AccessReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
EXPORT_BEGIN: Final = AdminCommand(
    "audit export begin", "return the checkpoint and key for an export",
    AuditExportRequest, ExportHeader, Permission.OWN, AuditClass.READ, delegation=Delegation.NEVER,
)  # fmt: skip
EXPORT_READ: Final = AdminCommand(
    "audit export read", "return the next records of an export",
    AuditReadRequest, AuditReadReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
VERIFY_NODE: Final = AdminCommand(
    "audit verify node", "check the logs of the receiving node",
    AuditStatusRequest, AuditVerifyReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip

COMMANDS: Final = (
    *(AUDIT_STATUS, AUDIT_LS, AUDIT_VERIFY, AUDIT_EXPORT, AUDIT_SET, AUDIT_ACKNOWLEDGE, AUDIT_FAILURES),
    *(SINK_ADD, SINK_LS, SINK_RM, DIRECTORY_ADD, DIRECTORY_LS, DIRECTORY_RM),
)
