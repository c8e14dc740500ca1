"""The reports of services that monitoring does not know, because they are in higher layers."""

from collections.abc import Callable, Iterable
from itertools import chain

import attrs

from dwd.wire.admin.alerts import AlertsReport
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.slo import ObjectiveRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading


@attrs.frozen
class MonitoringSource:
    """One service's health findings, metrics and dashboard rows. Each function returns without waiting."""

    symptoms: Callable[[], Iterable[Symptom]] = tuple
    readings: Callable[[], Iterable[Reading]] = tuple
    rows: Callable[[], Iterable[ProtectionRow]] = tuple
    alerts: Callable[[], AlertsReport] | None = attrs.field(default=None, kw_only=True)
    budgets: Callable[[], Iterable[ObjectiveRow]] = attrs.field(default=tuple, kw_only=True)


@attrs.frozen(eq=False)
class MonitoringSources:
    """All sources of a node."""

    _sources: Callable[[], Iterable[MonitoringSource]]

    def symptoms(self) -> Iterable[Symptom]:
        """Return the health findings."""
        return chain.from_iterable(source.symptoms() for source in self._sources())

    def readings(self) -> Iterable[Reading]:
        """Return the metrics."""
        return chain.from_iterable(source.readings() for source in self._sources())

    def rows(self) -> Iterable[ProtectionRow]:
        """Return the dashboard rows."""
        return chain.from_iterable(source.rows() for source in self._sources())

    def alerts(self) -> AlertsReport:
        """Return the cluster's current alerts and silences."""
        return next((source.alerts() for source in self._sources() if source.alerts), AlertsReport(alerts=()))

    def budgets(self) -> Iterable[ObjectiveRow]:
        """Return this node's error budgets."""
        return chain.from_iterable(source.budgets() for source in self._sources())
