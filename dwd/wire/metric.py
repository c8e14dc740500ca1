"""Metric definitions: name, help text, type, labels and buckets. No values are stored here.

`Metric` checks on construction that names follow Prometheus conventions; counters end in _total. Units are base units
(seconds, bytes). Each label declares its possible values or their maximum number, so file names can never create
series.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from math import prod
from typing import Final, TypeAlias

import attrs

from dwd.model.invariants import invariant

# Latency bucket bounds, from a cache hit to the point where a user gives up.
SECONDS_BOUNDS: Final = (
    *(0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5),
    *(1.0, 2.0, 5.0, 10.0),
)
SERIES_MAX: Final = 1024  # cardinality limit per metric
OTHER: Final = "other"  # label value that aggregates everything beyond a label's limit
_NAME: Final = re.compile(r"dwfs(_[a-z][a-z0-9]*)+")
_UNITS: Final = ("bytes", "seconds")


class Kind(StrEnum):
    """The Prometheus metric type."""

    COUNTER = "counter"  # never decreases while the process runs
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@attrs.frozen
class Label:
    """A metric label. `values` lists its possible values; if it is empty, `most` limits their number."""

    name: str
    values: tuple[str, ...] = ()
    most: int = 1

    @property
    def size(self) -> int:
        """The maximum number of values."""
        return len(self.values) or self.most


@attrs.frozen
class Metric:
    """The definition of a metric family."""

    name: str
    kind: Kind
    help: str
    labels: tuple[Label, ...] = ()

    def __attrs_post_init__(self) -> None:
        is_named = _NAME.fullmatch(self.name) is not None and bool(self.help)
        invariant(is_named and self.name.endswith("_total") == (self.kind is Kind.COUNTER), "V5", self.name)
        invariant(prod(label.size for label in self.labels) <= SERIES_MAX, "V6", self.name)

    @property
    def family(self) -> str:
        """The name without a counter's _total suffix."""
        return self.name.removesuffix("_total")

    @property
    def unit(self) -> str:
        """The base unit, or an empty string for a plain count."""
        return next((unit for unit in _UNITS if self.family.endswith("_" + unit)), "")

    @property
    def series_names(self) -> tuple[str, ...]:
        """The series names that a query may use."""
        if self.kind is Kind.HISTOGRAM:
            return (self.name, *(f"{self.name}_{part}" for part in ("bucket", "sum", "count")))
        return (self.name,)


@attrs.frozen
class Distribution:
    """Non-cumulative histogram bucket counts. The last bucket holds the values above all bounds."""

    counts: tuple[int, ...]
    total: float  # sum of the values


LabelValues: TypeAlias = tuple[str, ...]
Value: TypeAlias = float | Distribution


@attrs.frozen
class Reading:
    """The current value of each series of a metric."""

    metric: Metric
    series: Mapping[LabelValues, Value]


def counter(name: str, help_text: str, *labels: Label) -> Metric:
    """Define a counter."""
    return Metric(name, Kind.COUNTER, help_text, labels)


def gauge(name: str, help_text: str, *labels: Label) -> Metric:
    """Define a gauge."""
    return Metric(name, Kind.GAUGE, help_text, labels)


def histogram(name: str, help_text: str, *labels: Label) -> Metric:
    """Define a latency histogram with the buckets of SECONDS_BOUNDS."""
    return Metric(name, Kind.HISTOGRAM, help_text, labels)
