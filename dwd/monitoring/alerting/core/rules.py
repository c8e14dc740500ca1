"""Alert rules: the built-in one of each health code, and those that an operator defines."""

import json
import math
import operator
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from dwd.model.errors import BadConfig
from dwd.model.quantities import Unit, parse_duration, parse_number, parse_rate, parse_size
from dwd.model.validation import excerpt
from dwd.monitoring.alerting.core.arguments import check_known, check_name, check_text, period_s
from dwd.wire.admin.alerts import AlertRuleRow, AlertRuleSetRequest, AlertSeverity
from dwd.wire.health import CODES, Severity
from dwd.wire.metric import Kind, Metric
from dwd.wire.metrics import METRICS

RULES_MAX: Final = 64
RANKS: Final[Mapping[AlertSeverity, int]] = {"info": 0, "warning": 1, "critical": 2}
COMPARISONS: Final[Mapping[str, Callable[[float, float], bool]]] = {
    ">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le, "==": operator.eq, "!=": operator.ne,
}  # fmt: skip
_SEVERITIES: Final[Mapping[Severity, AlertSeverity]] = {
    Severity.INFO: "info", Severity.WARNING: "warning", Severity.ERROR: "critical",
}  # fmt: skip
_RATE_S_MIN: Final = 10  # two evaluations
_MATCHERS_MAX: Final = 8
TOTALS: Final = {  # what a percentage of a metric refers to; both have the same labels
    "dwfs_volume_available_bytes": "dwfs_volume_size_bytes",
    "dwfs_volume_used_bytes": "dwfs_volume_size_bytes",
    "dwfs_brick_free_bytes": "dwfs_brick_size_bytes",
    "dwfs_quota_used_bytes": "dwfs_quota_limit_bytes",
    "dwfs_quota_used_inodes": "dwfs_quota_limit_inodes",
}


class Matcher(msgspec.Struct, frozen=True):
    """A condition on one label."""

    label: str
    value: str
    equal: bool = True


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """A condition on either a health code or a metric."""

    severity: AlertSeverity
    code: str = ""
    metric: str = ""
    matchers: tuple[Matcher, ...] = ()
    rate_s: int = 0  # the window of a rate; 0 compares the value itself
    comparison: str = ">"
    threshold: float = 0.0
    duration_s: int = 0
    remedy: str = ""
    enabled: bool = True
    total: str = ""  # the metric by which the value is divided

    @property
    def operand(self) -> str:
        """The compared value of a metric rule, in PromQL."""
        chosen = ",".join(
            f"{matcher.label}{'=' if matcher.equal else '!='}{json.dumps(matcher.value, ensure_ascii=False)}"
            for matcher in self.matchers
        )
        series = self.metric + (f"{{{chosen}}}" if chosen else "")
        if self.total:
            return f"{series} / ({self.total} > 0)"
        return f"rate({series}[{self.rate_s}s])" if self.rate_s else series

    @property
    def condition(self) -> str:
        """The health code, or the comparison in PromQL."""
        return self.code or f"{self.operand} {self.comparison} {self.threshold:.15g}"

    @property
    def advice(self) -> str:
        """The rule's remedy, or that of its health code."""
        return self.remedy or (CODES[self.code].remedy if self.code in CODES else "")


BUILT_IN: Final = {name: Rule(code=name, severity=_SEVERITIES[code.severity]) for name, code in CODES.items()}


def rule_row(name: str, rule: Rule) -> AlertRuleRow:
    """Describe a rule."""
    return AlertRuleRow(
        name=name,
        origin="custom" if name not in BUILT_IN else "built-in" if rule == BUILT_IN[name] else "overridden",
        enabled=rule.enabled,
        severity=rule.severity,
        duration=rule.duration_s,
        condition=rule.condition,
    )


def new_rule(request: AlertRuleSetRequest) -> Rule:
    """Return the rule that a request describes. Raises Refusal."""
    check_name(request.name, "rule")
    check_text(request.remedy, "--remedy")
    if request.name.upper().startswith("DWFS_"):  # reserved, because a later release may add the code
        check_known(request.name, CODES, "built-in rule", "names that begin with DWFS_ are reserved for them")
        if request.metric or request.health not in {"", request.name}:
            raise BadConfig("the condition of a built-in rule cannot be changed; give the rule another name")
    elif bool(request.health) == bool(request.metric):
        raise BadConfig("give either --health CODE or --metric NAME, or name a built-in rule")
    rule = _metric_rule(request) if request.metric else _health_rule(request)
    return msgspec.structs.replace(
        rule,
        severity=request.severity or rule.severity,
        duration_s=period_s(request.duration),
        remedy=request.remedy,
        enabled=not request.disable,
    )


def _health_rule(request: AlertRuleSetRequest) -> Rule:
    code = request.health or request.name
    check_known(code, CODES, "health code", "`dwd alert rules` lists them")
    if request.label or request.rate or request.when:
        raise BadConfig("--label, --rate and --when apply only to --metric")
    return BUILT_IN[code]


def _metric_rule(request: AlertRuleSetRequest) -> Rule:
    check_known(request.metric, METRICS, "metric", "the metrics endpoint lists them")
    metric = METRICS[request.metric]
    if metric.kind is Kind.HISTOGRAM:
        raise BadConfig(f"{metric.name} is a histogram; a rule needs a gauge or a counter")
    rate_s = parse_duration(request.rate) if request.rate else 0
    if rate_s and metric.kind is not Kind.COUNTER:
        raise BadConfig(f"--rate needs a counter, and {metric.name} is a gauge")
    if 0 < rate_s < _RATE_S_MIN:
        raise BadConfig(f"--rate must be at least {_RATE_S_MIN}s")
    if len(request.label) > _MATCHERS_MAX:
        raise BadConfig(f"a rule has at most {_MATCHERS_MAX} --label options")
    found = re.fullmatch(r"([<>]=?|[=!]=)(.+)", request.when.strip())
    if found is None:
        raise BadConfig("--when must be one of > >= < <= == != and a threshold, such as '< 10G'")
    return Rule(
        severity="warning",
        metric=metric.name,
        matchers=tuple(_matcher(metric, text) for text in request.label),
        rate_s=rate_s,
        comparison=found[1],
        threshold=_threshold(metric, found[2].strip(), is_rate=bool(rate_s)),
        total=TOTALS.get(metric.name, "") if found[2].endswith("%") else "",
    )


def _matcher(metric: Metric, text: str) -> Matcher:
    check_text(text, "--label")
    found = re.fullmatch(r"(\w+)(!?=)(?!~)(.*)", text)
    if found is None:
        raise BadConfig(f"--label {excerpt(text)} must be NAME=VALUE or NAME!=VALUE")
    labels = {label.name: label for label in metric.labels}
    check_known(found[1], labels, "label", f"the labels of {metric.name} are: {', '.join(labels) or 'none'}")
    if values := labels[found[1]].values:
        check_known(found[3], values, f"value of {found[1]}", f"use one of: {', '.join(values)}")
    return Matcher(found[1], found[3], equal=found[2] == "=")


def _threshold(metric: Metric, text: str, *, is_rate: bool) -> float:
    is_share = text.endswith("%")
    if is_share and metric.unit in {"bytes", "seconds"} and metric.name not in TOTALS:
        raise BadConfig(
            f"{metric.name} has no total to take a percentage of; give the threshold in {metric.unit}, or use one of: "
            + ", ".join(TOTALS)
        )
    with suppress(ValueError):
        number = float(text[:-1]) / 100 if is_share else float(text.removesuffix("/s"))
        if math.isfinite(number):
            return number
        raise BadConfig(f"the threshold {excerpt(text)} is not a finite number")
    if is_share:
        raise BadConfig(f"the threshold {excerpt(text)} is not a percentage; use a value such as 10% or 2.5%")
    if metric.unit == "bytes":
        return float(parse_rate(text) if is_rate else parse_size(text))
    if metric.unit == "seconds":
        return parse_number(text, Unit.SECONDS)
    raise BadConfig(f"the threshold {excerpt(text)} is not a number, and {metric.name} has no unit")
