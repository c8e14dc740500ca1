"""The observations of nodes, and the conditions of rules that they meet."""

import hashlib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, TypeAlias

import attrs
import msgspec

from dwd.model.display import shown_bytes
from dwd.model.escaping import shown_text
from dwd.monitoring.alerting.core.arguments import TEXT_BYTES_MAX
from dwd.monitoring.alerting.core.rules import COMPARISONS, Rule
from dwd.wire import health

Problem: TypeAlias = tuple[str, str]  # a rule and a subject

_SUBJECT_BYTES_MAX: Final = 160
_RATE_POINTS: Final = 30  # samples kept for each series, whatever the window
# Each node has its own instance of these problems, but all report them with the same subject.
_NODE_LOCAL_CODES: Final = frozenset(
    code.name
    for code in (
        *(health.METADATA_FULL, health.METADATA_MIRRORS, health.METRICS_UNSERVED, health.REGION_UNSHIPPED),
        *(health.AUDIT_FAILING, health.AUDIT_DROPPED, health.SIEM_LAGS, health.TASK_FAILING),
    )
)


class Finding(msgspec.Struct, frozen=True):
    """A health finding."""

    code: str
    subject: str
    text: str
    is_muted: bool = False


class Sample(msgspec.Struct, frozen=True):
    """The value of one series."""

    metric: str
    labels: dict[str, str]
    value: float


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """What one node currently sees."""

    node: int
    leads: bool = False
    findings: tuple[Finding, ...] = ()
    samples: tuple[Sample, ...] = ()


@attrs.frozen
class Condition:
    """A problem that at least one node sees."""

    text: str
    nodes: tuple[int, ...]
    is_local: bool = False
    is_muted: bool = False


class Conditions:
    """The evaluator of rules. It remembers the recent values of counters."""

    def __init__(self) -> None:
        self._points: dict[object, deque[tuple[float, float]]] = {}
        self._used: set[object] = set()

    def met(self, rules: Mapping[str, Rule], seen: Sequence[Observation], now: float) -> dict[Problem, Condition]:
        """Return the conditions that hold. Nodes that see the same subject share one."""
        found: dict[Problem, Condition] = {}
        self._used = set()
        for observation in seen:
            codes = {finding.code for finding in observation.findings}
            for name, rule in rules.items():
                if not rule.enabled or not (rule.metric or rule.code in codes):
                    continue
                hits = self._of_metric(rule, observation, now) if rule.metric else _of_health(rule, observation)
                for subject, condition in hits:
                    problem = (name, _subject(subject))
                    found[problem] = _joined(found.get(problem, condition), condition)
        self._points = {key: points for key, points in self._points.items() if key in self._used}
        return found

    def _of_metric(self, rule: Rule, observation: Observation, now: float) -> Iterator[tuple[str, Condition]]:
        totals = {
            frozenset(sample.labels.items()): sample.value
            for sample in observation.samples
            if sample.metric == rule.total
        }
        for sample in observation.samples:
            if sample.metric != rule.metric:
                continue
            if any(
                (sample.labels.get(matcher.label, "") == matcher.value) != matcher.equal for matcher in rule.matchers
            ):
                continue
            subject = " ".join(f"{name}={value}" for name, value in sample.labels.items()) or rule.metric
            value: float | None = sample.value
            if rule.total:
                total = totals.get(frozenset(sample.labels.items()))
                value = sample.value / total if total else None
            elif rule.rate_s:
                value = self._rate(
                    (rule.metric, rule.rate_s, observation.node, subject), rule.rate_s, sample.value, now
                )
            if value is not None and COMPARISONS[rule.comparison](value, rule.threshold):
                text = f"{rule.condition}: the value on node {observation.node} is {_shown(rule, value)}"
                yield subject, Condition(clipped(text), (observation.node,), is_local=not observation.leads)

    def _rate(self, key: object, window_s: int, value: float, now: float) -> float | None:
        """Return a counter's increase per second, or None until it has two values. A decrease is a restart."""
        self._used.add(key)
        points = self._points.setdefault(key, deque(maxlen=2 * _RATE_POINTS))
        while points and not now - window_s - 1 <= points[0][0] <= now:  # a second's tolerance for late evaluations
            points.popleft()
        values = [*(earlier for _, earlier in points), value]
        increase = sum(new - old if new >= old else new for old, new in pairwise(values))
        if not points or now - points[-1][0] >= window_s / _RATE_POINTS:
            points.append((now, value))
        return increase / (now - points[0][0]) if now - points[0][0] >= 1 else None


def _of_health(rule: Rule, observation: Observation) -> Iterator[tuple[str, Condition]]:
    is_own = rule.code in _NODE_LOCAL_CODES
    is_local = is_own or not (observation.leads or rule.code == health.NO_LEADER.name)
    for finding in observation.findings:
        if finding.code == rule.code:
            subject = f"node {observation.node}: {finding.subject}" if is_own else finding.subject
            yield subject, Condition(clipped(finding.text), (observation.node,), is_local, finding.is_muted)


def _joined(condition: Condition, other: Condition) -> Condition:
    nodes = tuple(sorted({*condition.nodes, *other.nodes}))
    return Condition(
        condition.text, nodes, condition.is_local and other.is_local, condition.is_muted and other.is_muted
    )


def _subject(text: str) -> str:
    shown = shown_text(text)
    short = clipped(shown, _SUBJECT_BYTES_MAX)
    return shown if short == shown else short + hashlib.sha256(shown.encode()).hexdigest()[:8]


def clipped(text: str, bytes_max: int = TEXT_BYTES_MAX) -> str:
    """Shorten text to about `bytes_max` bytes."""
    raw = text.encode()
    return text if len(raw) <= bytes_max else raw[:bytes_max].decode(errors="ignore") + "..."


def _shown(rule: Rule, value: float) -> str:
    if rule.total or not rule.metric.endswith(("_bytes", "_bytes_total")):
        return f"{round(value, 6):.15g}"
    return shown_bytes(value) + ("/s" if rule.rate_s else "")
