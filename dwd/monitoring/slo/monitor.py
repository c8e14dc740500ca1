"""The health findings, metrics and dashboard rows of the service level objectives. They concern this node alone."""

from collections.abc import Callable, Iterator

import attrs

from dwd.monitoring.slo.core.budgets import by_window, conditions, coverage
from dwd.monitoring.slo.core.objectives import Objectives
from dwd.monitoring.slo.tracker import Tracker
from dwd.wire import health
from dwd.wire import metrics_node as m
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.slo import ObjectiveRow, Tally
from dwd.wire.burn_rates import OBJECTIVES, PERIOD, WINDOWS_S
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading


@attrs.frozen
class SloMonitor:
    """The monitoring source of one node. No method waits."""

    _tracker: Tracker
    _objectives: Callable[[], Objectives]

    def budgets(self) -> tuple[ObjectiveRow, ...]:
        """Return the compliance and error budget of each objective over the last 30 days."""
        found = by_window(self._objectives(), self._tracker.windows())
        return tuple(found[name, PERIOD].row() for name in OBJECTIVES)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield the conditions that hold, if the operator has turned alerts on."""
        if not (objectives := self._objectives()).alerts:
            return
        for row in conditions(by_window(objectives, self._tracker.windows())):
            yield Symptom(health.CODES[row.code], row.objective, row.detail)
        if problem := self._tracker.store.write_problem:
            yield Symptom(health.SLO_HISTORY_FAILING, "history", problem)

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        objectives, windows = self._objectives(), self._tracker.windows()
        found, tally = by_window(objectives, windows), windows.get(PERIOD, Tally())
        period = {(name,): found[name, PERIOD] for name in OBJECTIVES}
        yield Reading(m.SLO_ALERTS, {(): int(objectives.alerts)})
        yield Reading(m.SLO_TARGET, {key: round(indicator.target / 100, 9) for key, indicator in period.items()})
        yield Reading(
            m.SLO_ACHIEVED,
            {key: 1 - indicator.bad / indicator.events for key, indicator in period.items() if indicator.events},
        )
        yield Reading(m.SLO_BUDGET_SPENT, {key: indicator.burn for key, indicator in period.items()})
        yield Reading(m.SLO_BURN_RATE, {key: indicator.burn for key, indicator in found.items()})
        yield Reading(m.SLO_DOWNTIME, {(): tally.down_s})
        yield Reading(m.SLO_COVERAGE, {(): coverage(tally, WINDOWS_S[PERIOD]) / 100})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row for each objective, if the operator has turned alerts on."""
        if not self._objectives().alerts:
            return
        troubled = {symptom.subject for symptom in self.symptoms()}
        for row in self.budgets():
            detail = "no data"
            if row.achieved_percent is not None:
                detail = f"{row.achieved_percent:g}% in 30 days; {row.budget_left_percent:g}% of the budget is left"
            subject = f"{row.objective} objective ({row.target_percent:g}%)"
            is_ok = row.objective not in troubled and row.outcome not in {"below-target", "missed"}
            caveat = "" if row.outcome in {"met", "missed"} else row.outcome.replace("-", " ")
            yield ProtectionRow(subject=subject, ok=is_ok, last_success=None, detail=detail, caveat=caveat)
