"""Admin commands for compliance profiles and grants of access to protected data."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, UnixTime
from dwd.wire.clients import Client

ProfileName: TypeAlias = Literal["hipaa", "soc2", "iso27001"]
Status: TypeAlias = Literal["pass", "fail", "unknown", "manual"]
_Profile: TypeAlias = Annotated[ProfileName, argument("the profile")]


class ComplianceEnableRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance enable`."""

    profile: _Profile
    dry_run: Annotated[bool, option("only list the unmet prerequisites")] = False

    @property
    def endangers(self) -> bool:
        """Whether the profile is really enabled."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        if self.profile == "hipaa":
            return "denies access to files to every user who has no grant, also through mounts"
        return "refuses listeners without TLS and long-lived credentials"


class ComplianceDisableRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance disable`."""

    profile: _Profile
    reason: Annotated[str, option("why, for the audit log"), msgspec.Meta(max_length=256)]
    dry_run: Annotated[bool, option("check the request without disabling the profile")] = False

    @property
    def endangers(self) -> bool:
        """Whether the profile is really disabled."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "stops enforcing the profile's controls, and replication from any region that keeps it"


class ComplianceStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance status`."""

    profile: Annotated[Literal[ProfileName, "all"], argument("the profile (default: all)")] = "all"


class ComplianceReportRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance report`."""

    profile: _Profile
    format: Annotated[
        Literal["html", "json", "oscal"] | None,
        option("the format (default: a summary; with --output, json for a .json file and otherwise html)"),
    ] = None
    output: Annotated[str, option("write the report to this file (default: standard output)", PathKind.FOLDER)] = ""


class GrantRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance grant`."""

    name: Annotated[str, argument("the user")]
    reason: Annotated[str, option("why the user needs access"), msgspec.Meta(max_length=256)]
    expires: Annotated[str, option("how long the grant is valid, such as 8h; at most 365d (default: 30d)")] = "30d"


class GrantRevokeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd compliance revoke`."""

    name: Annotated[str, argument("the user")]


class UnmetRow(msgspec.Struct, frozen=True, kw_only=True):
    """A requirement of a profile that is not met."""

    profile: str
    requirement: str
    problem: str
    remedy: str


class ProfileRow(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a profile."""

    profile: str
    enabled: bool
    since: UnixTime | None
    audit_retention_days: int  # the minimum
    credential_days: int  # the maximum


class GrantRow(msgspec.Struct, frozen=True, kw_only=True):
    """A user's access to protected data."""

    user: str
    state: Literal["valid", "expired", "revoked"]
    granted: UnixTime
    expires: UnixTime
    reason: str


class ComplianceChangeReport(Report, frozen=True, kw_only=True):
    """The result of enabling or disabling a profile."""

    profile: str
    enabled: bool
    dry_run: bool
    unmet: tuple[UnmetRow, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether every prerequisite is met."""
        return not self.unmet


class ComplianceStatusReport(Report, frozen=True, kw_only=True):
    """The profiles, the unmet requirements of those that are enabled or were named, and the grants."""

    profiles: tuple[ProfileRow, ...]
    unmet: tuple[UnmetRow, ...]
    grants: tuple[GrantRow, ...]

    @property
    def clean(self) -> bool:
        """Whether no requirement is unmet."""
        return not self.unmet


class GrantsReport(Report, frozen=True, kw_only=True):
    """The grant that was changed."""

    grants: tuple[GrantRow, ...]
    unconfirmed_regions: tuple[str, ...] = ()  # those that may not have the change yet


class EvidenceRow(msgspec.Struct, frozen=True, kw_only=True):
    """One observation of the deployment."""

    name: str
    status: Status
    collected: UnixTime
    detail: str


class ControlRow(msgspec.Struct, frozen=True, kw_only=True):
    """The assessment of one control."""

    id: str
    status: Status
    summary: str
    evidence: tuple[str, ...]  # names of EvidenceRows
    operator_duty: str


class AlgorithmRow(msgspec.Struct, frozen=True, kw_only=True):
    """A cryptographic algorithm or checksum, and whether NIST approves the algorithm."""

    use: str
    algorithm: str
    nist_approved: bool


class LibraryRow(msgspec.Struct, frozen=True, kw_only=True):
    """A cryptographic library of the daemon."""

    library: str
    version: str
    fips_provider: Literal["loaded", "not loaded", "unknown"]


class AssessmentReport(Report, frozen=True, kw_only=True):
    """The controls of a profile, with their evidence."""

    profile: str
    title: str
    enabled: bool
    status: Status
    volume: str
    node: int
    generated: UnixTime
    notice: str
    controls: tuple[ControlRow, ...]
    evidence: tuple[EvidenceRow, ...]
    algorithms: tuple[AlgorithmRow, ...]
    libraries: tuple[LibraryRow, ...]

    @property
    def clean(self) -> bool:
        """Whether every control that has evidence passes."""
        return self.status == "pass"


class _Formatted(Report, frozen=True, kw_only=True):
    status: Status
    format: str

    @property
    def clean(self) -> bool:
        return self.status == "pass"


class RenderedReport(_Formatted, frozen=True, kw_only=True):
    """An assessment that `dwd` has formatted for standard output."""

    document: str


class WrittenReport(_Formatted, frozen=True, kw_only=True):
    """An assessment that `dwd` has written to a file."""

    file: str


class NodeClientsReport(Report, frozen=True, kw_only=True):
    """The clients and endpoints of one node, and why it cannot write its audit log."""

    node: int
    clients: tuple[Client, ...]
    audit_problem: str = ""
    database_problem: str = ""  # why the connection lacks verified TLS
    bucket_problem: str = ""  # likewise


class ExtractAuthorizeRequest(Request, frozen=True, kw_only=True):
    """What `dwd conflict extract` is about to decrypt."""

    branch: Annotated[str, option("the branch")]
    directory: Annotated[str, option("where its files are put")]


class ExtractAuthorizeReport(Report, frozen=True, kw_only=True):
    """The permission to continue."""


COMPLIANCE_ENABLE: Final = AdminCommand(
    "compliance enable", "check the prerequisites of a profile, and enforce it if all are met",
    ComplianceEnableRequest, ComplianceChangeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
COMPLIANCE_DISABLE: Final = AdminCommand(
    "compliance disable", "stop enforcing a profile",
    ComplianceDisableRequest, ComplianceChangeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
COMPLIANCE_STATUS: Final = AdminCommand(
    "compliance status", "show the profiles and grants; exit code 1 if a requirement is unmet",
    ComplianceStatusRequest, ComplianceStatusReport, Permission.OWN, AuditClass.READ, delegation=Delegation.AUDITORS,
)  # fmt: skip
COMPLIANCE_REPORT: Final = AdminCommand(
    "compliance report", "map a profile's controls to live evidence; exit code 1 if one fails or lacks evidence",
    ComplianceReportRequest, AssessmentReport, Permission.OWN, AuditClass.READ,
    streams=True, delegation=Delegation.AUDITORS,
)  # fmt: skip
COMPLIANCE_GRANT: Final = AdminCommand(
    "compliance grant", "let a user access the files while the hipaa profile is enabled",
    GrantRequest, GrantsReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
COMPLIANCE_REVOKE: Final = AdminCommand(
    "compliance revoke", "end a user's grant",
    GrantRevokeRequest, GrantsReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

# Sent only by `dwd conflict extract` and by other nodes, and not in the registry.
EXTRACT_AUTHORIZE: Final = AdminCommand(
    "conflict extract begin", "check the caller's grant, and record that protected files are decrypted",
    ExtractAuthorizeRequest, ExtractAuthorizeReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
NODE_CLIENTS: Final = AdminCommand(
    "compliance node", "list the clients and endpoints of the receiving node",
    ComplianceStatusRequest, NodeClientsReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip

COMMANDS: Final = (
    *(COMPLIANCE_ENABLE, COMPLIANCE_DISABLE, COMPLIANCE_STATUS, COMPLIANCE_REPORT),
    *(COMPLIANCE_GRANT, COMPLIANCE_REVOKE),
)
