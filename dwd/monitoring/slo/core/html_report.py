"""A monthly report as one HTML page with inline SVG charts, without scripts or external resources."""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

from dwd.model.display import shown_duration
from dwd.monitoring.core.report_page import page, prose, shown_time, summary, table
from dwd.wire.admin.slo import ObjectiveRow, SloMonthReport

_STYLES: Final = {"met": "pass", "missed": "fail", "below-target": "unknown"}
_LABELS: Final = {"availability": "Availability", "latency": "Requests served in time"}
_METHOD: Final = (
    "Downtime is time in which a node was stopped, frozen or unable to serve, plus a share of the time in which "
    "requests failed. Nothing is excluded for maintenance. Time without data counts as neither good nor bad. The "
    "targets are those in force when the report was generated."
)
_LEFT: Final = 70
_TOP: Final = 10
_HEIGHT: Final = 150
_DAY_WIDTH: Final = 26


def render_html(report: SloMonthReport) -> str:
    """Return the page."""
    statistics = (
        *(
            (_STYLES.get(row.outcome, ""), _LABELS[row.objective], _percent(row.achieved_percent))
            for row in report.objectives
        ),
        ("", "Downtime", shown_duration(report.downtime_s)),
        ("", "Data coverage", _percent(report.coverage_percent)),
    )
    facts = (
        f"Volume {report.volume}, tier {report.tier}, nodes {', '.join(map(str, report.nodes)) or 'none'}.",
        f"Generated at {shown_time(report.generated)}. The month is {'over' if report.complete else 'not over yet'}.",
        f"Failed requests: {report.failed_requests:,} of {report.requests:,}.",
        *(f"Warning: {text}" for text in report.warnings),
    )
    incidents = (
        ("", (shown_time(row.start), shown_time(row.end), str(row.node), shown_duration(row.downtime_s), row.cause))
        for row in report.incidents
    )
    daily = (
        ("", (day.date, *map(_percent, (day.availability_percent, day.latency_percent, day.coverage_percent))))
        for day in report.days
        if day.availability_percent is not None or day.latency_percent is not None
    )
    down_limit, slow_limit = (100 - row.target_percent for row in report.objectives)
    results = map(_result, report.objectives)
    parts = (
        summary(statistics),
        *(f"<p>{prose(text)}</p>" for text in facts),
        table("Objectives", ("Objective", "Outcome", "Target", "Achieved", "Budget spent", "Detail"), results),
        *_chart("Availability budget spent, cumulative", _spent(report), 100),
        *_chart("Downtime by day", [_complement(day.availability_percent) for day in report.days], down_limit),
        *_chart("Slow requests by day", [_complement(day.latency_percent) for day in report.days], slow_limit),
        table("Worst incidents", ("Start", "End", "Node", "Downtime", "Main cause"), incidents),
        table(
            "Days with data", ("Date", "Availability", "Requests within the latency threshold", "Data coverage"), daily
        ),
        f"<h2>Method</h2><p>{_METHOD}</p>",
    )
    return page(f"Service level report: {report.month}", parts)


def _result(row: ObjectiveRow) -> tuple[str, Sequence[str]]:
    percents = map(_percent, (row.target_percent, row.achieved_percent, row.budget_spent_percent))
    return _STYLES.get(row.outcome, ""), (row.objective, row.outcome.replace("-", " "), *percents, row.detail)


def _spent(report: SloMonthReport) -> list[float | None]:
    """Return the percentage of the availability budget that was spent by the end of each day."""
    per_second = (report.objectives[0].budget_spent_percent or 0) / report.downtime_s if report.downtime_s else 0
    sums = accumulate(day.downtime_s for day in report.days)
    return [
        None if day.availability_percent is None else down * per_second
        for day, down in zip(report.days, sums, strict=True)
    ]


def _chart(title: str, percents: Sequence[float | None], limit: float) -> Iterator[str]:
    """Yield a bar chart with a column for each day and a line at `limit`."""
    top = max((limit * 1.25, *(value or 0 for value in percents)))
    base, right = _TOP + _HEIGHT, _LEFT + 31 * _DAY_WIDTH
    yield f"<h2>{title}</h2><p>The dashed line is the limit of {limit:.4g}%. A dot marks a day without data.</p>"
    yield f'<svg role="img" aria-label="{title}" viewBox="0 0 {right} {base + 22}">'
    for day, value in enumerate(percents):
        x, tip = _LEFT + day * _DAY_WIDTH, f"<title>Day {day + 1}: {_percent(value)}</title>"
        middle = x + _DAY_WIDTH // 2
        if value is None:
            yield f'<circle class="none" cx="{middle}" cy="{base}" r="1.5">{tip}</circle>'
        else:
            height, style = max(2, _HEIGHT * value / top), "bad" if value > limit else "good"
            place = f'x="{x + 2}" y="{base - height:.1f}" width="{_DAY_WIDTH - 4}" height="{height:.1f}"'
            yield f'<rect class="{style}" {place}>{tip}</rect>'
        yield f'<text x="{middle}" y="{base + 16}" text-anchor="middle">{day + 1}</text>'
    level = base - _HEIGHT * limit / top
    yield f'<line class="limit" x1="{_LEFT}" x2="{right}" y1="{level:.1f}" y2="{level:.1f}"/>'
    for value, y in ((0, base), (top, _TOP)):
        yield f'<text x="{_LEFT - 6}" y="{y + 4}" text-anchor="end">{value:.4g}%</text>'
    yield "</svg>"


def _complement(percent: float | None) -> float | None:
    return None if percent is None else 100 - percent


def _percent(value: float | None) -> str:
    return "no data" if value is None else f"{value:g}%"
