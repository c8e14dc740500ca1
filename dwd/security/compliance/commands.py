"""The handlers of the `dwd compliance` commands."""

from collections.abc import Callable, Mapping
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.cluster.users import Users
from dwd.model.errors import BadRequest, NotFound, Refusal
from dwd.model.quantities import parse_duration
from dwd.model.user import Grant
from dwd.security.audit.core.records import Event
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance import evidence
from dwd.security.compliance.core import controls
from dwd.security.compliance.core.algorithms import algorithms
from dwd.security.compliance.core.rules import PROFILES, unmet
from dwd.security.compliance.enforcement import Enabled, Enforcer
from dwd.security.compliance.survey import Survey
from dwd.wire import health
from dwd.wire.admin import compliance as wire
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.users import CREDENTIAL_CACHE_S


@attrs.frozen(kw_only=True)
class ComplianceCommands:
    """The compliance commands of one node. Each raises Unreachable without a leader."""

    volume: str
    trail: AuditTrail
    users: Users
    enforcer: Enforcer
    survey: Survey
    providers: Mapping[str, evidence.Provider]
    libraries: Callable[[], tuple[wire.LibraryRow, ...]]  # blocks

    def _now(self) -> int:
        return int(self.users.now())

    async def enable(self, request: wire.ComplianceEnableRequest) -> wire.ComplianceChangeReport:
        """Enable a profile, and wait until it is enforced. Raises Refusal if a prerequisite is unmet."""
        name, documents = request.profile, self.enforcer.documents
        rows = unmet(PROFILES[name], await self.survey.of_cluster())
        if not request.dry_run:
            if rows:
                listed = "; ".join(f"({number}) {row.problem}: {row.remedy}" for number, row in enumerate(rows, 1))
                raise Refusal(f"profile {name} has unmet prerequisites, so nothing was changed: {listed}")
            await self.trail.record_durably()
            await documents.update(name, lambda before: replace(before or Enabled(self._now()), storage_tls=True))
            self.trail.withdraw(health.COMPLIANCE_DISABLED, name)
            await trio.sleep(CREDENTIAL_CACHE_S)
            rows = unmet(PROFILES[name], await self.survey.of_cluster())  # every node has then applied the change
        is_enabled = documents.get(name) is not None
        return wire.ComplianceChangeReport(profile=name, enabled=is_enabled, dry_run=request.dry_run, unmet=tuple(rows))

    async def disable(self, request: wire.ComplianceDisableRequest) -> wire.ComplianceChangeReport:
        """Disable a profile. Raises NotFound, or a Fault if the audit log cannot be written."""
        _check_reason(request.reason)
        name = request.profile
        await self.survey.metadata.refresh()
        if self.enforcer.documents.get(name) is None:
            raise NotFound(f"profile {name} is not enabled")
        if not request.dry_run:
            await self._record_intent("compliance disable", {"profile": name, "reason": request.reason})
            await self.enforcer.documents.update(name, lambda _: None)
            self.trail.report(health.COMPLIANCE_DISABLED, name, f"the compliance profile {name} was disabled")
        return wire.ComplianceChangeReport(profile=name, enabled=request.dry_run, dry_run=request.dry_run)

    async def grant(self, request: wire.GrantRequest) -> wire.GrantsReport:
        """Give a user access to protected data, replacing any earlier grant. Raises NotFound, Refusal."""
        _check_reason(request.reason)
        grant = Grant(self._now(), self._now() + 1 + parse_duration(request.expires), request.reason)
        await self._record_intent("compliance grant", {"name": request.name[:64], "reason": request.reason})
        await self.users.set_grant(request.name, grant)
        change = f"user {request.name} was granted access to protected data"
        self.trail.report(health.PRIVILEGE_CHANGED, change, change)
        return wire.GrantsReport(grants=(self._grant_row(request.name, grant),))

    async def _record_intent(self, action: str, detail: dict[str, str]) -> None:
        """Record an intent, so that protection is never weakened while the audit log is failing."""
        await self.trail.record_durably(Event(kind="system", action=f"{action} requested", detail=detail))

    async def revoke(self, request: wire.GrantRevokeRequest) -> wire.GrantsReport:
        """End a grant, and wait until no gateway honors it. Raises NotFound."""
        if (grant := await self.users.set_grant(request.name, None)) is None:
            raise NotFound(f"user {request.name!r} has no grant")
        return wire.GrantsReport(grants=(replace(self._grant_row(request.name, grant), state="revoked"),))

    def _grant_row(self, name: str, grant: Grant) -> wire.GrantRow:
        state: Final = "valid" if self.users.now() < grant.expires else "expired"
        return wire.GrantRow(user=name, state=state, granted=grant.granted, expires=grant.expires, reason=grant.reason)

    async def status(self, request: wire.ComplianceStatusRequest) -> wire.ComplianceStatusReport:
        """Return the profiles and grants."""
        facts, enabled = await self.survey.of_cluster(), self.enforcer.documents.all()
        shown = [profile for profile in PROFILES.values() if request.profile in {profile.name, "all"}]
        checked = [profile for profile in shown if profile.name in enabled or profile.name == request.profile]
        return wire.ComplianceStatusReport(
            profiles=tuple(
                wire.ProfileRow(
                    profile=profile.name,
                    enabled=profile.name in enabled,
                    since=enabled[profile.name].since if profile.name in enabled else None,
                    audit_retention_days=profile.audit_days,
                    credential_days=profile.credential_days,
                )
                for profile in shown
            ),
            unmet=tuple(row for profile in checked for row in unmet(profile, facts)),
            grants=tuple(self._grant_row(name, grant) for name, grant in self.users.grants().items()),
        )

    async def report(
        self, request: wire.ComplianceReportRequest, show: Callable[[Progress], None]
    ) -> wire.AssessmentReport:
        """Collect the evidence for a profile, and assess its controls."""
        if request.output or request.format not in {None, "json"}:
            raise BadRequest("only the `dwd` command can write a report to a file, or as HTML or OSCAL")
        profile, facts = PROFILES[request.profile], await self.survey.of_cluster()
        is_enabled = self.enforcer.documents.get(profile.name) is not None
        state = "enabled, so violations are refused" if is_enabled else "not enabled, so violations are not refused"
        known = evidence.of_requirements(profile, facts)
        known["profile"] = evidence.pass_or_fail(f"profile {profile.name} is {state}", passes=is_enabled)
        names, rows, surveyed = controls.evidence_names(profile.name), list[wire.EvidenceRow](), self._now()
        for name in names:
            show(Progress(len(rows), len(names), "sources", name))
            found = known.get(name) or await evidence.collect(name, self.providers)
            rows.append(evidence.row_of(name, found, surveyed if name in known else self._now()))
        assessed = controls.assess(profile.name, rows)
        return wire.AssessmentReport(
            profile=profile.name,
            title=profile.title,
            enabled=is_enabled,
            status=controls.worst(control.status for control in assessed if control.status != "manual"),
            volume=self.volume,
            node=self.survey.node,
            generated=self._now(),
            notice=controls.NOTICE,
            controls=assessed,
            evidence=tuple(rows),
            algorithms=algorithms(is_encrypted=facts.is_encrypted),
            libraries=await trio.to_thread.run_sync(self.libraries),
        )


def _check_reason(reason: str) -> None:
    if not reason.strip():
        raise Refusal("--reason must not be empty")
