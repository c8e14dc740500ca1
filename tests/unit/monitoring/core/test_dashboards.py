"""Dashboards and rules: they name only what is measured, and ask of it only what it can answer."""

import json
import re
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from dwd.model.invariants import InvariantViolated
from dwd.monitoring.core.alerts import ALERTS, in_yaml
from dwd.monitoring.core.dashboards import DASHBOARDS, Dashboard, as_json
from dwd.monitoring.core.promql import BOARD, RULE
from dwd.wire.health import CODES
from dwd.wire.metric import Kind
from dwd.wire.metrics import METRICS
from dwd.wire.metrics_mount import FUSE_SECONDS, MOUNT_DIRTY
from dwd.wire.metrics_node import BRICK_FREE, WAL_SYNCS

SERIES = {name for metric in METRICS.values() for name in metric.series_names}
every_dashboard = pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda one: one.uid)


def expressions(dashboard: Dashboard) -> list[str]:
    """All that it asks."""
    return [question.expression for _, panels in dashboard.rows for panel in panels for question in panel.questions]


def named(expression: str) -> set[str]:
    """The series that it is about."""
    return set(re.findall(r"dwfs_[a-z_]+", re.sub(r'"[^"]*"', "", expression)))


@every_dashboard
def test_what_a_dashboard_asks_is_measured(dashboard: Dashboard) -> None:
    """Every series of every expression is one of the registry."""
    for expression in expressions(dashboard):
        assert named(expression), expression
        assert named(expression) <= SERIES, expression


def test_what_rules_ask_is_measured() -> None:
    """The same, and every alert has another name."""
    for alert in ALERTS:
        assert named(alert.expression), alert
        assert named(alert.expression) <= SERIES, alert
        assert "$job" not in alert.expression
    assert len({alert.name for alert in ALERTS}) == len(ALERTS)


def test_every_code_has_an_alert() -> None:
    """A finding that nobody looks for is told all the same."""
    text = "".join(alert.expression for alert in ALERTS)
    assert all(f'"{code}"' in text for code in CODES)
    assert in_yaml().count("- alert: ") == len(ALERTS)


def test_questions_that_make_no_sense_are_refused() -> None:
    """The rate of a gauge, what a counter is now, the quantile of either, and a label that nothing has."""
    wrongs: tuple[Callable[[], str], ...] = (
        lambda: BOARD.rate(BRICK_FREE),
        lambda: BOARD.now(WAL_SYNCS),
        lambda: BOARD.quantile(0.5, WAL_SYNCS),
        lambda: RULE.calls(BRICK_FREE),
        lambda: RULE.now(MOUNT_DIRTY, brick="1"),
    )
    for wrong in wrongs:
        with pytest.raises(InvariantViolated):
            wrong()


def test_by_hand() -> None:
    """An expression as one would type it."""
    assert RULE.rate(WAL_SYNCS, ("instance",)) == "sum by (instance) (rate(dwfs_wal_syncs_total[5m]))"
    assert RULE.now(BRICK_FREE, brick="3") == 'dwfs_brick_free_bytes{brick="3"}'
    assert (
        RULE.quantile(0.99, FUSE_SECONDS, ("operation",))
        == "histogram_quantile(0.99, sum by (operation, le) (rate(dwfs_fuse_operation_duration_seconds_bucket[5m])))"
    )


@every_dashboard
def test_a_dashboard_can_be_imported(dashboard: Dashboard) -> None:
    """Panels have numbers of their own, stand beside and below each other, and ask the source that is chosen."""
    content: dict[str, Any] = json.loads(as_json(dashboard))
    panels = content["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    for one, other in pairwise(panel["gridPos"] for panel in panels):
        assert (other["y"], other["x"]) > (one["y"], one["x"])
        assert other["x"] + other["w"] <= 24
    charts = [panel for panel in panels if panel["type"] != "row"]
    assert all(panel["targets"] and panel["title"] for panel in charts)
    assert {panel["datasource"]["uid"] for panel in charts} == {"${datasource}"}
    assert [variable["name"] for variable in content["templating"]["list"]] == ["datasource", "job", "instance"]


def test_legends_name_labels_that_are_there() -> None:
    """What a legend puts in braces is a label of what is asked, or what it is summed by."""
    for dashboard in DASHBOARDS:
        for _, panels in dashboard.rows:
            for question in (question for panel in panels for question in panel.questions):
                (metric,) = {m for m in METRICS.values() if named(question.expression) & set(m.series_names)}
                summed = re.search(r"by \(([^)]*)\)", question.expression)
                if metric.kind is Kind.GAUGE:
                    known = {"instance", *(label.name for label in metric.labels)}
                else:
                    known = set(summed[1].split(", ")) if summed else set()
                assert set(re.findall(r"{{(\w+)}}", question.legend)) <= known, question
