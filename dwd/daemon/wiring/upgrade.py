"""Wiring of rolling upgrades. The command line carries them out; the daemon reports on the journal and finalizes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs
import trio

from dwd.daemon.feature import Feature
from dwd.model.errors import DwError
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.upgrade.core.journal import Journal
from dwd.operations.upgrade.finalize import Upgrade
from dwd.operations.upgrade.io.journal_files import observe_journal
from dwd.servers.admin.server import bind
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import run_periodic
from dwd.wire import health
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.upgrade import UPGRADE_FINALIZE, UPGRADE_STATUS
from dwd.wire.health import Symptom

_READ_EVERY_S: Final = 5.0


@attrs.define
class _JournalWatcher:
    data: Path
    journal: Journal | None = None
    problem: str = ""

    async def run(self) -> None:
        await run_periodic("upgrade-journal", _READ_EVERY_S, self._read, at_once=True, retry_on=DwError)

    async def _read(self) -> None:
        try:
            self.journal, self.problem = await trio.to_thread.run_sync(observe_journal, self.data), ""
        except DwError as failure:
            self.journal, self.problem = None, str(failure)
            raise

    def symptoms(self) -> Iterator[Symptom]:
        if self.problem:
            yield Symptom(health.UPGRADE_FAILED, "upgrade", self.problem)
        elif self.journal is not None:
            yield from self.journal.symptoms()

    def rows(self) -> Iterator[ProtectionRow]:
        if (journal := self.journal) is not None:
            yield ProtectionRow(
                subject="upgrade",
                ok=not any(journal.symptoms()),
                last_success=journal.updated if journal.state == "done" else None,
                detail=f"to {journal.target.version}: {journal.state}",
            )


def connect(data_dir: DataDirectory, upgrade: Upgrade) -> Feature:
    """Return the feature's commands, tasks and reports."""
    watcher = _JournalWatcher(data_dir.path)
    return Feature(
        commands=(  # not routed, because the leader may run a release that lacks them
            bind(UPGRADE_STATUS, lambda _, __: upgrade.status()),
            bind(UPGRADE_FINALIZE, lambda request, _: upgrade.finalize(dry_run=request.dry_run)),
        ),
        monitoring=MonitoringSource(symptoms=watcher.symptoms, rows=watcher.rows),
        tasks=(watcher.run,),
    )
