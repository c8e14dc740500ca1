"""Compliance, error budgets and burn rates, computed from tallies."""

import math
from collections.abc import Iterator, Mapping
from typing import Final

import attrs

from dwd.model.display import shown_duration
from dwd.monitoring.slo.core.objectives import Objectives
from dwd.wire import health
from dwd.wire.admin.slo import ConditionRow, ObjectiveRow, Outcome, Tally
from dwd.wire.burn_rates import BUDGET_LOW, CONDITIONS, OBJECTIVES, PERIOD, WINDOWS_S

SLOW_BUDGET_MIN: Final = 10  # requests; with a smaller budget, a single slow request could raise an alert
COVERAGE_MIN: Final = 90  # percent of a period that must have data for a verdict on it


@attrs.frozen
class Indicator:
    """One objective over one period. The unit is seconds for availability, and requests for latency."""

    objective: str
    target: float  # percent
    events: float
    bad: float
    budget: float
    detail: str

    @property
    def achieved(self) -> float | None:
        """The percentage of good events, rounded down, or None without data."""
        if not self.events:
            return None
        return math.floor(round(1e6 * max(0.0, 1 - self.bad / self.events), 6)) / 1e4

    @property
    def burn(self) -> float:
        """The share of the period's budget that is spent, which is also the burn rate over the period."""
        return round(self.bad / self.budget, 9)

    def row(self, *, lacks_data: bool = False) -> ObjectiveRow:
        """Return the result. With `lacks_data`, the only possible verdict is that the objective was missed."""
        achieved, spent = self.achieved, round(100 * self.burn, 2)
        outcome: Outcome = "met"
        if achieved is None:
            outcome = "no-data"
        elif self.burn > 1:
            outcome = "missed"
        elif lacks_data:
            outcome = "insufficient-data"
        elif achieved < self.target:
            outcome = "below-target"
        return ObjectiveRow(
            objective=self.objective,
            outcome=outcome,
            target_percent=self.target,
            achieved_percent=achieved,
            budget_spent_percent=None if achieved is None else spent,
            budget_left_percent=None if achieved is None else round(100 - spent, 2),
            detail=self.detail,
        )


def indicators(objectives: Objectives, tally: Tally, period_s: float) -> tuple[Indicator, Indicator]:
    """Return availability and latency. `period_s` is the length of the period times the number of nodes."""
    down_budget = period_s * (100 - objectives.availability) / 100
    slow_budget = max(SLOW_BUDGET_MIN, tally.timed * (100 - objectives.latency) / 100)
    down = f"{shown_duration(tally.down_s)} down; the budget is {shown_duration(down_budget)}"
    slow = f"{tally.slow:,.0f} of {tally.timed:,.0f} requests over {objectives.latency_ms} ms"
    return (
        Indicator(OBJECTIVES[0], objectives.availability, tally.observed_s, tally.down_s, down_budget, down),
        Indicator(OBJECTIVES[1], objectives.latency, tally.timed, tally.slow, slow_budget, slow),
    )


def by_window(objectives: Objectives, windows: Mapping[str, Tally], nodes: int = 1) -> dict[tuple[str, str], Indicator]:
    """Return the indicators by objective and window."""
    return {
        (indicator.objective, name): indicator
        for name, length in WINDOWS_S.items()
        for indicator in indicators(objectives, windows.get(name, Tally()), length * nodes)
    }


def conditions(found: Mapping[tuple[str, str], Indicator]) -> Iterator[ConditionRow]:
    """Yield, for each objective, the most urgent burn-rate condition that holds and the state of a low budget."""
    for name in OBJECTIVES:
        for condition in CONDITIONS:
            long, short = found[name, condition.long].burn, found[name, condition.short].burn
            if min(long, short) > condition.factor:
                detail = (
                    f"the {name} burn rate is {long:.1f} over {condition.long} and {short:.1f} over {condition.short}; "
                    f"the threshold is {condition.factor:g}"
                )
                code = health.SLO_FAST_BURN if condition.is_critical else health.SLO_SLOW_BURN
                yield ConditionRow(objective=name, code=code.name, detail=detail)
                break
        if (period := found[name, PERIOD]).burn > BUDGET_LOW:
            code = health.SLO_BUDGET_EXHAUSTED if period.burn > 1 else health.SLO_BUDGET_LOW
            detail = f"{period.burn:.0%} of the 30-day {name} budget is spent: {period.detail}"
            yield ConditionRow(objective=name, code=code.name, detail=detail)


def coverage(tally: Tally, period_s: float) -> float:
    """Return the percentage of a period that has data. It is 0 only if there are none."""
    if period_s <= 0 or not tally.observed_s:
        return 0.0
    return min(100.0, max(0.01, round(100 * tally.observed_s / period_s, 2)))
