"""The status and the monthly report, from the tallies of the nodes that answered."""

from collections.abc import Iterator, Mapping, Sequence

import attrs

from dwd.slo.core.budgets import COVERAGE_MIN, by_window, conditions, coverage, indicators
from dwd.slo.core.history import INCIDENTS_MAX, History, total
from dwd.slo.core.months import DAY_S, Month
from dwd.slo.core.objectives import Objectives
from dwd.slo.core.samples import CAUSES
from dwd.wire.admin.slo import DayRow, IncidentRow, NodeSloReport, SloMonthReport, SloStatusReport, Tally
from dwd.wire.burn_rates import OBJECTIVES, PERIOD, WINDOWS_S


@attrs.frozen
class Answers:
    """The tallies of some nodes, and why the others did not answer."""

    nodes: Sequence[NodeSloReport]
    silent: Mapping[int, str] = attrs.Factory(dict)

    def tally(self, key: str) -> Tally:
        """Return the sum for a window or a date."""
        return total(one.tallies.get(key, Tally()) for one in self.nodes)

    @property
    def measured(self) -> int:
        """The number of nodes with data in the period, or 1. Each adds the period to the availability budget."""
        return max(1, sum(any(tally.observed_s for tally in one.tallies.values()) for one in self.nodes))

    def warnings(self) -> Iterator[str]:
        """Yield what makes the figures incomplete."""
        yield from (f"node {node} is not included: {why}" for node, why in sorted(self.silent.items()))
        yield from (f"node {one.node}: {one.problem}" for one in self.nodes if one.problem)


def incident_rows(history: History, month: Month, node: int) -> tuple[IncidentRow, ...]:
    """Return a node's incidents of a month, each with its main cause."""
    return tuple(
        IncidentRow(
            node=node,
            start=round(one.start),
            end=round(one.end),
            downtime_s=round(one.total_s, 2),
            cause=CAUSES[max(one.down_s, key=one.down_s.__getitem__)],
        )
        for one in history.incidents.get(month.name, ())
    )


def status_report(objectives: Objectives, answers: Answers) -> SloStatusReport:
    """Return the status over the rolling period."""
    windows = {name: answers.tally(name) for name in WINDOWS_S}
    found, period = by_window(objectives, windows, answers.measured), windows[PERIOD]
    off = () if objectives.alerts else ("the objectives are tracked but raise no health findings; run `dwd slo set`",)
    return SloStatusReport(
        tier=objectives.tier.value,
        alerts=objectives.alerts,
        nodes=tuple(one.node for one in answers.nodes),
        silent_nodes=tuple(sorted(answers.silent)),
        coverage_percent=coverage(period, WINDOWS_S[PERIOD] * answers.measured),
        downtime_s=round(period.down_s, 2),
        requests=round(period.requests),
        failed_requests=round(period.failed),
        objectives=tuple(found[name, PERIOD].row() for name in OBJECTIVES),
        conditions=tuple(conditions(found)),
        warnings=(*answers.warnings(), *off),
    )


def month_report(objectives: Objectives, answers: Answers, month: Month, volume: str, now: float) -> SloMonthReport:
    """Return the report of a month that has begun."""
    nodes, dates = answers.measured, month.dates()
    whole = total(map(answers.tally, dates))
    covered = coverage(whole, (min(now, month.end) - month.start) * nodes)
    found = indicators(objectives, whole, month.days * DAY_S * nodes)
    incidents = sorted((row for one in answers.nodes for row in one.incidents), key=lambda row: -row.downtime_s)
    return SloMonthReport(
        month=month.name,
        complete=now >= month.end,
        volume=volume,
        generated=int(now),
        tier=objectives.tier.value,
        nodes=tuple(one.node for one in answers.nodes),
        silent_nodes=tuple(sorted(answers.silent)),
        coverage_percent=covered,
        downtime_s=round(whole.down_s, 2),
        requests=round(whole.requests),
        failed_requests=round(whole.failed),
        objectives=tuple(one.row(lacks_data=covered < COVERAGE_MIN or bool(answers.silent)) for one in found),
        incidents=tuple(incidents[:INCIDENTS_MAX]),
        days=tuple(
            _day(objectives, date, answers.tally(date), min(DAY_S, now - start) * nodes)
            for date, start in dates.items()
            if start < now
        ),
        warnings=tuple(answers.warnings()),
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
