"""Admin commands for the security audit."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import (
    AdminCommand,
    AnyAdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    Scheduling,
    option,
)
from dwd.wire.admin.reports import Report, UnixTime

RuleSeverity: TypeAlias = Literal["low", "medium", "high", "critical"]
RuleStatus: TypeAlias = Literal["pass", "fail", "not-applicable", "error"]
SEVERITIES: Final[tuple[RuleSeverity, ...]] = ("low", "medium", "high", "critical")
_Sarif: TypeAlias = Annotated[str, option("also write the result to this file as SARIF 2.1.0", PathKind.FOLDER)]


class RuleRow(msgspec.Struct, frozen=True, kw_only=True):
    """One rule."""

    id: str
    severity: RuleSeverity
    title: str
    remedy: str


class RulesReport(Report, frozen=True, kw_only=True):
    """All rules."""

    rules: tuple[RuleRow, ...]


class RuleResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one rule."""

    id: str
    status: RuleStatus
    severity: RuleSeverity
    title: str
    evidence: str  # never contains a secret
    remedy: str  # empty unless the status is fail or error


class SecurityReport(Report, frozen=True, kw_only=True):
    """A security audit of one node."""

    outcome: Literal["passed", "failed", "incomplete", "never-run"]  # incomplete: a rule could not run
    audited: UnixTime | None = None
    fail_on: RuleSeverity = "high"
    results: tuple[RuleResult, ...] = ()
    skipped: tuple[str, ...] = ()  # the rules that were not selected
    problems: tuple[str, ...] = ()  # why the outcome is not "passed"
    warnings: tuple[str, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether every selected rule ran, and none failed at or above `fail_on`."""
        return self.outcome == "passed"


class SecurityAuditRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd security audit`."""

    fail_on: Annotated[RuleSeverity, option("the lowest severity that fails the audit (default: high)")] = "high"
    rule: Annotated[tuple[str, ...], option("run only this rule, and do not keep the result; may be repeated")] = ()
    skip: Annotated[tuple[str, ...], option("do not run this rule; may be repeated")] = ()
    sarif: _Sarif = ""


class SecurityReportRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd security report`."""

    sarif: _Sarif = ""


class SecurityRulesRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd security rules`."""


SECURITY_AUDIT: Final = AdminCommand(
    "security audit", "check this node against the security rules; exit code 1 if the audit fails or a rule cannot run",
    SecurityAuditRequest, SecurityReport, Permission.OWN, AuditClass.CHANGE, streams=True,
    scheduling=Scheduling.ON_NODE,
)  # fmt: skip
SECURITY_REPORT: Final = AdminCommand(
    "security report", "show this node's latest security audit; exit code 1 unless it passed; needs no daemon",
    SecurityReportRequest, SecurityReport, Permission.OWN, AuditClass.READ, delegation=Delegation.AUDITORS,
)  # fmt: skip
SECURITY_RULES: Final = AdminCommand(
    "security rules", "list the rules of the security audit; needs no daemon",
    SecurityRulesRequest, RulesReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = (SECURITY_AUDIT, SECURITY_REPORT, SECURITY_RULES)
