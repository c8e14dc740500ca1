"""The health findings, metrics and dashboard row of SQL queries."""

from collections.abc import Iterator

import attrs

from dwd.catalog.commands import CatalogCommands
from dwd.catalog.projections import Projections
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading


@attrs.frozen
class CatalogMonitor:
    """The reports of one node. The audit trail holds the findings about suspicious queries."""

    _projections: Projections
    _commands: CatalogCommands

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding if the latest build failed."""
        if code := self._projections.failure:
            yield Symptom(health.CATALOG_FAILED, "catalog", f"the tables for `dwd sql` could not be built ({code})")

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        latest, current = self._projections.latest, self._projections.current
        yield Reading(metrics_node.SQL_QUERIES, {(name,): count for name, count in self._commands.outcomes.items()})
        yield Reading(metrics_node.SQL_SUSPICIOUS, {(): self._commands.suspicious})
        yield Reading(metrics_node.CATALOG_BUILDS, {(): self._projections.builds})
        yield Reading(metrics_node.CATALOG_SIZE, {(): current.summary.size if current else 0})
        yield Reading(metrics_node.CATALOG_BUILD_SECONDS, {(): latest.ended - latest.began} if latest else {})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard row, once a build has been started."""
        latest, failure = self._projections.latest, self._projections.failure
        if self._projections.is_building:
            detail = "building"
        elif failure:
            detail = f"failed ({failure})"
        elif latest:
            detail = f"built in {latest.ended - latest.began:.1f} s; queries: {self._commands.outcomes.total()}"
        else:
            return
        as_of = latest.as_of if latest else None
        yield ProtectionRow(subject="SQL catalog", ok=not failure, last_success=as_of, detail=detail)
