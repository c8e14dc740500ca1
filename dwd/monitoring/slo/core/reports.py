"""The status and the monthly report, from the tallies of the nodes that replied."""

from collections.abc import Iterator, Mapping, Sequence

import attrs

from dwd.model.units import DAY_S
from dwd.monitoring.slo.core.budgets import COVERAGE_MIN, by_window, conditions, coverage, indicators
from dwd.monitoring.slo.core.history import INCIDENTS_MAX, History, total
from dwd.monitoring.slo.core.months import Month
from dwd.monitoring.slo.core.objectives import Objectives
from dwd.monitoring.slo.core.samples import CAUSES
from dwd.wire.admin.slo import DayRow, IncidentRow, NodeSloReport, SloMonthReport, SloStatusReport, Tally
from dwd.wire.burn_rates import OBJECTIVES, PERIOD, WINDOWS_S


@attrs.frozen
class Answers:
    """The tallies of some nodes, and why the others did not reply."""

    nodes: Sequence[NodeSloReport]
    silent: Mapping[int, str] = attrs.Factory(dict)

    def tally(self, key: str) -> Tally:
        """Return the sum for a window or a date."""
        return total(node.tallies.get(key, Tally()) for node in self.nodes)

    @property
    def measured(self) -> int:
        """The number of nodes with data in the period, or 1. Each adds the period to the availability budget."""
        return max(1, sum(any(tally.observed_s for tally in node.tallies.values()) for node in self.nodes))

    def warnings(self) -> Iterator[str]:
        """Yield what makes the statistics incomplete."""
        yield from (f"node {node} is not included: {why}" for node, why in sorted(self.silent.items()))
        yield from (f"node {node.node}: {node.problem}" for node in self.nodes if node.problem)


def incident_rows(history: History, month: Month, node: int) -> tuple[IncidentRow, ...]:
    """Return a node's incidents of a month, each with its main cause."""
    return tuple(
        IncidentRow(
            node=node,
            start=round(incident.start),
            end=round(incident.end),
            downtime_s=round(incident.total_s, 2),
            cause=CAUSES[max(incident.down_s, key=incident.down_s.__getitem__)],
        )
        for incident in history.incidents.get(month.name, ())
    )


def status_report(objectives: Objectives, replies: Answers) -> SloStatusReport:
    """Return the status over the rolling period."""
    windows = {name: replies.tally(name) for name in WINDOWS_S}
    found, period = by_window(objectives, windows, replies.measured), windows[PERIOD]
    off = () if objectives.alerts else ("the objectives are tracked but raise no health findings; run `dwd slo set`",)
    return SloStatusReport(
        tier=objectives.tier.value,
        alerts=objectives.alerts,
        nodes=tuple(node.node for node in replies.nodes),
        silent_nodes=tuple(sorted(replies.silent)),
        coverage_percent=coverage(period, WINDOWS_S[PERIOD] * replies.measured),
        downtime_s=round(period.down_s, 2),
        requests=round(period.requests),
        failed_requests=round(period.failed),
        objectives=tuple(found[name, PERIOD].row() for name in OBJECTIVES),
        conditions=tuple(conditions(found)),
        warnings=(*replies.warnings(), *off),
    )


def month_report(objectives: Objectives, replies: Answers, month: Month, volume: str, now: float) -> SloMonthReport:
    """Return the report of a month that has begun."""
    nodes, dates = replies.measured, month.dates()
    month_tally = total(map(replies.tally, dates))
    covered = coverage(month_tally, (min(now, month.end) - month.start) * nodes)
    found = indicators(objectives, month_tally, month.days * DAY_S * nodes)
    incidents = sorted((row for node in replies.nodes for row in node.incidents), key=lambda row: -row.downtime_s)
    return SloMonthReport(
        month=month.name,
        complete=now >= month.end,
        volume=volume,
        generated=int(now),
        tier=objectives.tier.value,
        nodes=tuple(node.node for node in replies.nodes),
        silent_nodes=tuple(sorted(replies.silent)),
        coverage_percent=covered,
        downtime_s=round(month_tally.down_s, 2),
        requests=round(month_tally.requests),
        failed_requests=round(month_tally.failed),
        objectives=tuple(
            indicator.row(lacks_data=covered < COVERAGE_MIN or bool(replies.silent)) for indicator in found
        ),
        incidents=tuple(incidents[:INCIDENTS_MAX]),
        days=tuple(
            _day(objectives, date, replies.tally(date), min(DAY_S, now - start) * nodes)
            for date, start in dates.items()
            if start < now
        ),
        warnings=tuple(replies.warnings()),
    )


def _day(objectives: Objectives, date: str, tally: Tally, period_s: float) -> DayRow:
    availability, latency = indicators(objectives, tally, period_s)
    return DayRow(
        date=date,
        availability_percent=availability.achieved,
        latency_percent=latency.achieved,
        downtime_s=round(tally.down_s, 2),
        coverage_percent=coverage(tally, period_s),
    )
