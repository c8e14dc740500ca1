"""Wiring of vulnerability scans. They run in the command line's process, and the daemon publishes their results."""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.daemon.feature import Feature
from dwd.model.errors import DwError
from dwd.monitoring.sources import MonitoringSource
from dwd.security.cve.core.verdict import summary_of
from dwd.security.cve.io.store import CveState, CveStore
from dwd.servers.admin.server import ShowProgress, bind
from dwd.system.host.data_dir import DataDirectory
from dwd.wire import health, metrics_node
from dwd.wire.admin.cve import CVE_STATUS, RATINGS, CveStatusReport, CveStatusRequest
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_SUBJECT: Final = "vulnerability scan"


@attrs.define(eq=False)
class _ScanResults:
    """A cache of the store. Every `cve status` refreshes it, and each command that writes ends with that call."""

    _store: CveStore
    _state: CveState = attrs.field(factory=CveState)
    _unreadable: str = ""
    _reading: trio.Lock = attrs.field(factory=trio.Lock)

    async def status(self, _: CveStatusRequest, __: ShowProgress) -> CveStatusReport:
        await self._refresh()
        return self._state.status(time.time())

    async def load(self) -> None:
        with suppress(DwError):  # reported as a health finding
            await self._refresh()

    async def _refresh(self) -> None:
        async with self._reading:
            try:
                self._state, self._unreadable = await trio.to_thread.run_sync(self._store.state), ""
            except DwError as error:
                self._state, self._unreadable = CveState(), str(error)
                raise

    def symptoms(self) -> Iterator[Symptom]:
        if self._unreadable:
            yield Symptom(health.CVE_SCAN_INCOMPLETE, _SUBJECT, self._unreadable)
        if (report := self._state.report(time.time())) is None:
            return
        if failing := [vulnerability for vulnerability in report.vulnerabilities if vulnerability.fails]:
            yield Symptom(health.VULNERABLE_PACKAGES, _SUBJECT, summary_of(failing), len(failing))
        if report.gaps:
            yield Symptom(health.CVE_SCAN_INCOMPLETE, _SUBJECT, report.gaps[0].detail, len(report.gaps))

    def readings(self) -> Iterator[Reading]:
        report = self._state.report(time.time())
        found = (
            [vulnerability.severity for vulnerability in report.vulnerabilities if vulnerability.state != "ignored"]
            if report
            else []
        )
        severities = RATINGS if report and report.packages else ()  # without a scan, zero would be misleading
        yield Reading(metrics_node.CVE_VULNERABILITIES, {(severity,): found.count(severity) for severity in severities})
        yield Reading(metrics_node.CVE_SCAN_OK, {(): report.clean} if report else {})
        yield Reading(metrics_node.CVE_SCANNED, {(): report.scanned} if report else {})
        modified = report.data_modified if report else None
        yield Reading(metrics_node.CVE_DATA_MODIFIED, {} if modified is None else {(): modified})

    def rows(self) -> Iterator[ProtectionRow]:
        if report := self._state.report(time.time()):
            yield ProtectionRow(
                subject=_SUBJECT,
                ok=report.clean,
                last_success=report.scanned if report.clean else None,
                detail=f"{report.outcome}: {next(iter(report.problems), f'{report.packages} packages')}",
            )


def connect(data_dir: DataDirectory) -> Feature:
    """Return the feature's commands, tasks and reports."""
    results = _ScanResults(CveStore(data_dir.path))
    return Feature(
        commands=(bind(CVE_STATUS, results.status),),
        monitoring=MonitoringSource(results.symptoms, results.readings, results.rows),
        tasks=(results.load,),
    )
