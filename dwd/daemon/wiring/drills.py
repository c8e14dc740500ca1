"""Wiring of recovery drills. They run in the command line's process, and the daemon publishes their results."""

import logging
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs
import trio

from dwd.daemon.feature import Feature
from dwd.model.display import shown_duration
from dwd.model.errors import DwError
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.backup.core.order import is_future
from dwd.operations.backup.io.run_records import list_drills
from dwd.servers.admin.server import ShowProgress, bind
from dwd.system.host.data_dir import DataDirectory
from dwd.wire import metrics_node
from dwd.wire.admin.drills import DRILL_LS, DrillListReport, DrillListRequest, DrillRow
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.metric import Reading

_log: Final = logging.getLogger("dwd.daemon")


@attrs.define(eq=False)
class _DrillResults:
    """A cache of the reports. Every `drill ls` refreshes it, and a drill ends with that call."""

    _data: Path
    _drills: tuple[DrillRow, ...] = ()
    _reading: trio.Lock = attrs.field(factory=trio.Lock)

    async def refresh(self) -> DrillListReport:
        async with self._reading:
            report = await trio.to_thread.run_sync(list_drills, self._data)
            self._drills = report.drills
        return report

    async def load(self) -> None:
        try:
            await self.refresh()
        except DwError as error:
            _log.warning("cannot read the drill reports: %s", error)

    def _latest(self) -> list[DrillRow]:
        return list({row.scenario: row for row in self._drills}.values())

    def readings(self) -> Iterator[Reading]:
        rows = self._latest()
        yield Reading(metrics_node.DRILL_RPO, {(r.scenario,): r.rpo_seconds for r in rows if r.rpo_seconds is not None})
        yield Reading(metrics_node.DRILL_RTO, {(r.scenario,): r.rto_seconds for r in rows if r.rto_seconds is not None})

    def rows(self) -> Iterator[ProtectionRow]:
        for row in self._latest():
            passed = (
                drill.started
                for drill in reversed(self._drills)
                if drill.scenario == row.scenario and drill.outcome != "failed"
            )
            measured = (("RPO", row.rpo_seconds), ("RTO", row.rto_seconds))
            statistics = ", ".join(f"{name} {shown_duration(value)}" for name, value in measured if value is not None)
            detail = "; ".join(filter(None, (row.problem, statistics)))
            yield ProtectionRow(
                subject=f"{row.scenario} drill",
                ok=row.outcome != "failed",
                caveat="passed with risks" if row.outcome == "scratch-only" else "",
                last_success=next((started for started in passed if not is_future(started, time.time())), None),
                detail=f"{row.outcome}: {detail}",
            )


def connect(data_dir: DataDirectory) -> Feature:
    """Return the feature's commands, tasks and reports."""
    results = _DrillResults(data_dir.path)

    async def list_all(_: DrillListRequest, __: ShowProgress) -> DrillListReport:
        return await results.refresh()

    return Feature(
        commands=(bind(DRILL_LS, list_all),),
        monitoring=MonitoringSource(readings=results.readings, rows=results.rows),
        tasks=(results.load,),
    )
