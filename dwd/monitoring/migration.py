"""The progress, health finding, metrics and dashboard row of a migration to or from a bucket."""

from collections.abc import Iterator

import attrs

from dwd.model.display import shown_bytes
from dwd.storage.maintenance.bucket_migration import BucketMigrator
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.reports import MigrationProgress
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading


@attrs.frozen
class MigrationMonitor:
    """The reports of a migration. Only the leader knows its progress."""

    _migrator: BucketMigrator

    def progress(self) -> MigrationProgress | None:
        """Return the progress, or None if no data remains to be moved."""
        backlog = self._migrator.backlog
        if backlog is None:
            return None
        return MigrationProgress(
            to="bucket" if backlog.direction.to_bucket else "disks",
            segments_left=backlog.segments,
            bytes_left=backlog.bytes,
            problem=self._migrator.problem,
        )

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a symptom if data could not be moved."""
        if (progress := self.progress()) is not None and progress.problem:
            text = f"the migration to the {progress.to} cannot move some data: {progress.problem}"
            yield Symptom(health.MIGRATION_STALLED, "migration", text, progress.segments_left)

    def readings(self) -> Iterator[Reading]:
        """Yield the bytes that were moved and that remain."""
        progress = self.progress()
        yield Reading(metrics_node.MIGRATION_LEFT, {(): 0 if progress is None else progress.bytes_left})
        yield Reading(metrics_node.MIGRATED, {(): self._migrator.bytes_moved})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row while data remains to be moved."""
        if (progress := self.progress()) is not None:
            detail = "; ".join(filter(None, (f"{shown_bytes(progress.bytes_left)} left", progress.problem)))
            yield ProtectionRow(
                subject=f"migration to the {progress.to}", ok=not progress.problem, last_success=None, detail=detail
            )
