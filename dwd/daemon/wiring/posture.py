"""Wiring of the security audit, and of the dashboard's security view."""

# ruff: noqa: PLC0415 - the rules and collectors are loaded on first use

from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Final, TypeVar

import attrs
import msgspec
import trio

from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.daemon.wiring.hooks import Hooks
from dwd.model.errors import BadRequest, DwError
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.security.audit.core.records import Event
from dwd.security.audit.trail import AuditTrail
from dwd.security.posture.io.store import NEVER_RUN, latest_report, put_report
from dwd.security.posture.security_view import security_overview
from dwd.servers.admin.server import ShowProgress, bind
from dwd.servers.admin.services import AdminServices
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.wire import health, metrics_node
from dwd.wire.admin import security as commands
from dwd.wire.admin.audit import AUDIT_VERIFY, OK, SINK_LS, AuditVerifyReport, SinksReport
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.overview import ProtectionRow, SecurityOverview
from dwd.wire.admin.reports import Report
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

if TYPE_CHECKING:
    from dwd.security.posture.audit import Collector

_SUBJECT: Final = "security audit"

ReportT = TypeVar("ReportT", bound=Report)
_VerifyLogs = Callable[[], Awaitable[AuditVerifyReport]]
_ListSinks = Callable[[], Awaitable[SinksReport]]


def _refuse_sarif(path: str) -> None:
    if path:
        raise BadRequest("only the `dwd` command can write a SARIF file")


@attrs.define(eq=False)
class _SecurityAudits:
    """The audits of one node, and the latest result."""

    _data_dir: DataDirectory
    _trail: AuditTrail
    _audit_log: Feature
    _collectors: Callable[[_VerifyLogs, _ListSinks], dict[type, "Collector"]]
    _latest: commands.SecurityReport | None = None
    _unreadable: str = ""
    _running: trio.Lock = attrs.field(factory=trio.Lock)

    async def load(self) -> None:
        async with self._running:
            try:
                self._latest = await trio.to_thread.run_sync(latest_report, self._data_dir.path)
            except DwError as error:
                self._unreadable = str(error)

    async def audit(self, request: commands.SecurityAuditRequest, show: ShowProgress) -> commands.SecurityReport:
        from dwd.security.posture.audit import run_audit

        _refuse_sarif(request.sarif)
        collectors = self._collectors(
            lambda: self._run_command(AUDIT_VERIFY, show), lambda: self._run_command(SINK_LS, show)
        )
        async with self._running:
            report = await self._recorded(await run_audit(request, collectors, show))
            if not request.rule:  # a few rules say nothing about the others
                await trio.to_thread.run_sync(put_report, self._data_dir.path, report)
                self._latest, self._unreadable = report, ""
        return report

    async def _run_command(self, definition: AdminCommand[Request, ReportT], show: ShowProgress) -> ReportT:
        [command] = (command for command in self._audit_log.commands if command.definition is definition)
        report = await command.perform(msgspec.Raw(msgspec.msgpack.encode(definition.request())), show)
        assert isinstance(report, definition.report)
        return report

    async def _recorded(self, report: commands.SecurityReport) -> commands.SecurityReport:
        detail = {
            "fail_on": report.fail_on,
            "failed": ",".join(result.id for result in report.results if result.status == "fail"),
            "errors": ",".join(result.id for result in report.results if result.status == "error"),
            "skipped": ",".join(report.skipped),
        }
        outcome = OK if report.clean else report.outcome
        try:
            await self._trail.record_durably(
                Event(kind="system", action="security audit result", outcome=outcome, detail=detail)
            )
        except DwError as error:
            return msgspec.structs.replace(report, warnings=(f"the result is not in the audit log: {error}",))
        return report

    async def report(self, request: commands.SecurityReportRequest, _: ShowProgress) -> commands.SecurityReport:
        _refuse_sarif(request.sarif)
        return await trio.to_thread.run_sync(latest_report, self._data_dir.path) or NEVER_RUN

    def symptoms(self) -> Iterator[Symptom]:
        if self._unreadable:
            yield Symptom(health.SECURITY_AUDIT_FAILED, _SUBJECT, self._unreadable)
        elif self._latest is not None and not self._latest.clean:
            yield Symptom(health.SECURITY_AUDIT_FAILED, _SUBJECT, "; ".join(self._latest.problems))

    def readings(self) -> Iterator[Reading]:
        report = self._latest
        results = report.results if report else ()
        failed = [result.severity for result in results if result.status == "fail"]
        errors = sum(result.status == "error" for result in results)
        yield Reading(
            metrics_node.SECURITY_FAILED,
            {(severity,): failed.count(severity) for severity in commands.SEVERITIES if report},
        )
        yield Reading(metrics_node.SECURITY_ERRORS, {(): errors} if report else {})
        yield Reading(metrics_node.SECURITY_OK, {(): report.clean} if report else {})
        yield Reading(metrics_node.SECURITY_AUDITED, {(): report.audited} if report and report.audited else {})

    def rows(self) -> Iterator[ProtectionRow]:
        if (report := self._latest) is not None:
            detail = "; ".join(report.problems) or f"no rule of severity {report.fail_on} or higher failed"
            yield ProtectionRow(
                subject=_SUBJECT, ok=report.clean, last_success=report.audited if report.clean else None, detail=detail
            )

    def overview(self) -> SecurityOverview:
        return security_overview(self._audit_log.monitoring.readings(), self._latest)


async def _rules(_: commands.SecurityRulesRequest, __: ShowProgress) -> commands.RulesReport:
    from dwd.security.posture.core.rules import listed

    await trio.lowlevel.checkpoint()
    return listed()


def connect(
    hooks: Hooks,
    data_dir: DataDirectory,
    options: ServeOptions,
    peering: Peering,
    metadata: Metadata,
    segments: Segments,
    admin: AdminServices,
    trail: AuditTrail,
    groups: Groups,
    partition_paths: PartitionPaths,
    audit_log: Feature,
) -> Feature:
    """Return the feature's commands, tasks and reports."""

    def collectors(verify_logs: _VerifyLogs, list_sinks: _ListSinks) -> dict[type, "Collector"]:
        from dwd.daemon.wiring.posture_facts import NodeCollectors

        return NodeCollectors(
            data_dir,
            options,
            peering,
            metadata,
            segments,
            admin,
            trail,
            groups,
            partition_paths,
            verify_logs,
            list_sinks,
        ).by_type()

    audits = _SecurityAudits(data_dir, trail, audit_log, collectors)
    hooks.security_overview.fill(audits.overview)
    return Feature(
        commands=(
            bind(commands.SECURITY_AUDIT, audits.audit),
            bind(commands.SECURITY_REPORT, audits.report),
            bind(commands.SECURITY_RULES, _rules),
        ),
        monitoring=MonitoringSource(audits.symptoms, audits.readings, audits.rows),
        tasks=(audits.load,),
    )
