"""The evidence that other features supply to compliance reports. Most providers run one of their admin commands."""

from collections.abc import Sequence
from typing import Final, Literal, TypeVar

import attrs
import trio

from dwd.cluster.users import Users
from dwd.daemon.feature import Feature, run_command
from dwd.model.units import DAY_S
from dwd.monitoring.health import Health
from dwd.monitoring.slo.core.evidence import verdict
from dwd.monitoring.slo.core.months import month_of
from dwd.operations.backup.source import latest_backup
from dwd.security.audit.forwarder import LAG_S_MAX
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.core.html_report import timestamp
from dwd.security.compliance.evidence import Observation, Provider, pass_or_fail
from dwd.security.cve.io.store import latest_scan
from dwd.security.posture.io.store import latest_report
from dwd.statemachine.schema import retention_rows
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import DataDirectory
from dwd.wire import health
from dwd.wire.admin import audit, drills, slo
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.group_statistics import GroupStatistics
from dwd.wire.admin.reports import Report

_BACKUP_DAYS_MAX: Final = 7
_SCAN_DAYS_MAX: Final = 31
_DRILL_DAYS_MAX: Final = 365
_MINOR: Final = frozenset({"low", "medium"})
_THRESHOLD: Final = "a report counts high severity as a failure, whatever --fail-on was"

ReportT = TypeVar("ReportT", bound=Report)


@attrs.frozen
class EvidenceSources:
    """The services and features that have the evidence."""

    _data_dir: DataDirectory
    _metadata: Metadata
    _users: Users
    _node_health: Health
    _trail: AuditTrail
    _group_statistics: dict[int, GroupStatistics]
    _features: Sequence[Feature]

    def providers(self) -> dict[str, Provider]:
        """Return the providers, by the names that dwd.security.compliance.core.controls uses."""
        return {
            "audit-integrity": self._audit_integrity,
            "authentication": self._authentication,
            "backup": self._backup,
            "cve-scan": self._cve_scan,
            "drill": self._drill,
            "grants": self._grants,
            "health": self._health,
            "retention": self._retention,
            "security-audit": self._security_audit,
            "siem": self._siem,
            "slo": self._service_level,
        }

    async def _run(self, definition: AdminCommand[Request, ReportT], **arguments: str) -> ReportT:
        return await run_command(self._features, definition, **arguments)

    def _recent(self, description: str, unix_time: int, days: int) -> Observation:
        is_recent = self._users.now() - unix_time <= days * DAY_S
        return pass_or_fail(
            f"{description} is from {timestamp(unix_time)}; it may be {days} days old", passes=is_recent
        )

    async def _audit_integrity(self) -> Observation:
        logs = (await self._run(audit.AUDIT_VERIFY)).logs
        states = {row.state for row in logs}
        detail = "; ".join(f"node {row.node}: {row.state}, {row.problem or f'{row.records} records'}" for row in logs)
        if states & {"damaged", "missing"}:
            return Observation("fail", detail)
        return Observation("pass" if logs and states <= {"ok", "acknowledged"} else "unknown", detail or "no logs")

    async def _authentication(self) -> Observation:
        trail = self._trail
        trail.require()
        detail = f"{trail.logins.failures} failed logins counted on this node; {len(trail.logins.blocks())} throttled"
        return pass_or_fail(detail, passes=not trail.problem)

    async def _backup(self) -> Observation:
        if not (latest := latest_backup(self._metadata, self._users.now())):
            return Observation("fail", "no backup has been made; run `dwd backup create`")
        return self._recent("the latest backup", latest, _BACKUP_DAYS_MAX)

    async def _cve_scan(self) -> Observation:
        now = self._users.now()
        report = (await trio.to_thread.run_sync(latest_scan, self._data_dir.path, now)).report
        if report is None:
            return Observation("unknown", "this node has no vulnerability scan; run `dwd cve scan`")
        if not report.clean:
            return Observation("fail", f"the latest vulnerability scan: {'; '.join(report.problems[:3])}")
        tolerated = [
            vulnerability for vulnerability in report.vulnerabilities if vulnerability.state == "below-threshold"
        ]
        if severe := [vulnerability.id for vulnerability in tolerated if vulnerability.severity not in _MINOR]:
            return Observation("fail", f"the latest vulnerability scan tolerated {', '.join(severe)}; {_THRESHOLD}")
        description = f"the data of the latest scan, which passed with {len(report.vulnerabilities)} vulnerabilities,"
        return self._recent(description, min(report.scanned, report.data_modified or report.scanned), _SCAN_DAYS_MAX)

    async def _security_audit(self) -> Observation:
        report = await trio.to_thread.run_sync(latest_report, self._data_dir.path)
        if report is None or report.audited is None:
            return Observation("unknown", "this node has no security audit; run `dwd security audit`")
        if not report.clean:
            status: Literal["fail", "unknown"] = "fail" if report.outcome == "failed" else "unknown"
            return Observation(status, f"the latest security audit: {'; '.join(report.problems[:3])}")
        failed = [result for result in report.results if result.status == "fail"]
        if severe := [result.id for result in failed if result.severity not in _MINOR]:
            return Observation("fail", f"the latest security audit tolerated {', '.join(severe)}; {_THRESHOLD}")
        despite = f" despite the failed rules {', '.join(result.id for result in failed)}" if failed else ""
        skipped = f" without the rules {', '.join(report.skipped)}" if report.skipped else ""
        return self._recent(
            f"the latest security audit, which passed{despite}{skipped},", report.audited, _SCAN_DAYS_MAX
        )

    async def _drill(self) -> Observation:
        if not (rows := (await self._run(drills.DRILL_LS)).drills):
            return Observation("unknown", "this node has no drill report; run `dwd drill run`")
        latest = {row.scenario: row for row in rows}.values()
        if failed := [f"{row.scenario} ({row.outcome})" for row in latest if row.outcome == "failed"]:
            return Observation("fail", f"the latest drill did not pass: {', '.join(failed)}")
        if risks := [f"{row.scenario} ({row.problem})" for row in latest if row.outcome == "scratch-only"]:
            return Observation("fail", f"the drill's copy recovered, but the volume is at risk: {', '.join(risks)}")
        return self._recent("the latest passed drill", max(row.started for row in latest), _DRILL_DAYS_MAX)

    async def _grants(self) -> Observation:
        users = self._users
        valid = [
            f"{name} until {timestamp(grant.expires)} ({grant.reason})"
            for name, grant in users.grants().items()
            if users.now() < grant.expires
        ]
        return Observation("pass", f"{len(valid)} valid grants: {'; '.join(valid) or 'none'}")

    async def _health(self) -> Observation:
        """Muted findings count too."""
        found = {finding.code for finding in self._node_health.detail().findings}
        errors = [code for code in found if health.CODES[code].severity is health.Severity.ERROR]
        return pass_or_fail(f"health findings on this node: {', '.join(sorted(found)) or 'none'}", passes=not errors)

    async def _retention(self) -> Observation:
        files = retention_rows.summary(self._metadata.state).files
        files += sum(group.sealed_files for group in self._group_statistics.values())
        return Observation("pass" if files else "manual", f"{files} files are under retention or a legal hold")

    async def _service_level(self) -> Observation:
        previous = month_of(month_of(self._users.now()).start - 1)
        status, month = await self._run(slo.SLO_STATUS), await self._run(slo.SLO_REPORT, month=previous.name)
        return Observation(*verdict(status, month))

    async def _siem(self) -> Observation:
        if not (sinks := (await self._run(audit.SINK_LS)).sinks):
            return Observation("manual", "no SIEM sink is configured; review the records with `dwd audit ls`")
        detail = "; ".join(f"{row.name}: {row.problem or f'{row.pending} records pending'}" for row in sinks)
        return pass_or_fail(detail, passes=not any(row.problem or row.lag > LAG_S_MAX for row in sinks))
