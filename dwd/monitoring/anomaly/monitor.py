"""The sampling of a node's series, and the findings and metrics that result."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import attrs

from dwd.model.display import shown_bytes
from dwd.model.units import NS_PER_S
from dwd.monitoring.anomaly.core.baseline import Band, Baseline
from dwd.monitoring.anomaly.core.changes import Changes
from dwd.monitoring.anomaly.core.series import DELETES, ERRORS, GROWTH, INTERVAL_S, KINDS, LATENCY, REWRITES, Series
from dwd.monitoring.history import quantile
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.partition_commands import SnapshotGroup
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.state import State
from dwd.storage.files.mount_metrics import MountMetricsAggregator
from dwd.wire import health, metrics_node
from dwd.wire.admin.anomalies import SeriesRow
from dwd.wire.admin.group_statistics import ChangeCounts
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_OPERATIONS: Final = ("lookup", "getattr", "create", "read", "write", "fsync", "rename", "unlink", "mkdir")
_OPERATIONS_MIN: Final = 200  # in an interval; fewer give no useful percentile
_P99: Final = 0.99
_BURSTS_MAX: Final = 32


@attrs.frozen
class _Start:
    """The counters at the start of an interval."""

    time: float
    failed: int
    latencies: tuple[int, ...]


class AnomalyMonitor:
    """The series of one node. Latency and errors are its mounts'; the others are the whole volume's."""

    def __init__(self, state: State, mounts: MountMetricsAggregator, now: Callable[[], float]) -> None:
        self.series: Final = {kind: Series(kind) for kind in KINDS}
        self._state, self._mounts, self._now = state, mounts, now
        self._started_ns = int((now() - 1) * NS_PER_S)
        self._start = self._counters(now())
        self._used = state.volume.used if state.exists else 0
        self._growth = 0
        self._groups: Mapping[int, ChangeCounts] = {}
        self._changes, self._earlier = Changes(), Changes()
        self._run = Changes()  # since the start of the interval or the latest snapshot, whichever is later
        self._bursts: deque[int] = deque(maxlen=_BURSTS_MAX)  # the log times at which large runs began

    def restore(self, baselines: Mapping[str, Baseline]) -> None:
        """Continue from stored baselines."""
        for kind in KINDS:
            self.series[kind] = Series(kind, baselines.get(kind.name, Baseline()))

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Count a command, unless it is replayed from before this start."""
        if isinstance(outcome, Done) and self._state.exists:
            used = self._state.volume.used
            growth, self._used = used - self._used, used
            if command.time >= self._started_ns:
                self._growth += growth
                self._count(command, outcome)

    def _count(self, command: Command, done: Done) -> None:
        if isinstance(command.operation, CreateSnapshot | SnapshotGroup):
            self._run = Changes()
        for changes in (self._changes, self._run):
            changes.count(command.operation, done, self._state.overwritten, command.time)
        self._note_burst()

    def add_groups(self, groups: Mapping[int, ChangeCounts]) -> None:
        """Count what the other groups have applied since their last reports, as of the earliest possible time."""
        for group, now in groups.items():
            if (before := self._groups.get(group)) is not None:
                self._growth += now.used - before.used
                for changes in (self._changes, self._run) if before.started_ns == now.started_ns else ():
                    changes.add(now.deletes - before.deletes, now.rewrites - before.rewrites, before.time_ns)
        self._groups = groups
        self._note_burst()

    def _note_burst(self) -> None:
        if self._run.is_burst and self._run.first_ns not in self._bursts:
            self._bursts.append(self._run.first_ns)

    def replaced(self) -> None:
        """Ignore the change in size when a follower installs a snapshot."""
        self._used = self._state.volume.used

    def sample(self) -> None:
        """Evaluate the current interval, and start the next one when it is due."""
        start, now = self._start, self._counters(self._now())
        is_final = not 0 <= now.time - start.time < INTERVAL_S
        latencies = [new - old for new, old in zip(now.latencies, start.latencies, strict=True)]
        # The previous interval fades out, so that a burst across the boundary is not halved.
        overlap = 0 if is_final else 1 - (now.time - start.time) / INTERVAL_S
        values = {
            LATENCY: quantile(latencies, _P99) if sum(latencies) >= _OPERATIONS_MIN else None,
            ERRORS: now.failed - start.failed,
            GROWTH: max(0, self._growth),
            DELETES: self._changes.deletes + round(overlap * self._earlier.deletes),
            REWRITES: self._changes.rewrites + round(overlap * self._earlier.rewrites_not_in(self._changes)),
        }
        for kind, series in self.series.items():
            # A snapshot can be saved on the first day too, so rewrites do not wait for a baseline then.
            prior = Band(0, kind.floor) if kind is REWRITES and self._state.snapshots.by_id else None
            series.observe(now.time, values[kind], is_final=is_final, prior=prior)
        if is_final:
            self._start, self._growth, self._earlier, self._changes = now, 0, self._changes, Changes()
            self._run = Changes()

    def _counters(self, time: float) -> _Start:
        totals = self._mounts.recent()
        latencies = tuple(map(sum, zip(*(totals[name].counts for name in _OPERATIONS), strict=True)))
        return _Start(time, sum(totals.failed for totals in totals.values()), latencies)

    def onsets_ns(self) -> list[int]:
        """Return the log times at which the changes of the last two intervals began."""
        return [changes.first_ns for changes in (self._earlier, self._changes) if changes.first_ns]

    def bursts_ns(self) -> list[int]:
        """Return the log times of the last two intervals at which many changes began with no snapshot among them."""
        onsets = self.onsets_ns()
        return [burst for burst in self._bursts if onsets and burst >= onsets[0]]

    def describe(self) -> Iterator[SeriesRow]:
        """Yield the state of each series."""
        for kind, series in self.series.items():
            anomaly = series.anomaly
            band = series.band(self._now()) if anomaly is None else anomaly.band
            yield SeriesRow(
                series=kind.name,
                state="anomalous" if anomaly else "learning" if band is None else "normal",
                observed=series.value if anomaly is None else anomaly.observed,
                expected=None if band is None else round(band.expected, 4),
                limit=None if band is None else round(band.limit, 4),
                unit=kind.unit,
            )

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each anomaly."""
        for kind, series in self.series.items():
            if (anomaly := series.anomaly) is not None:
                shown, unit = (shown_bytes, "added") if kind is GROWTH else (_shown, kind.unit)
                observed, expected, limit = map(shown, (anomaly.observed, *anomaly.band))
                text = f"{kind.name}: observed {observed} {unit} in 5 minutes; expected {expected}, at most {limit}"
                yield Symptom(health.MASS_REWRITE if kind is REWRITES else health.ANOMALY, kind.name, text)

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        rows = list(self.describe())
        for metric, field in (
            (metrics_node.ANOMALY_OBSERVED, "observed"),
            (metrics_node.ANOMALY_EXPECTED, "expected"),
            (metrics_node.ANOMALY_LIMIT, "limit"),
        ):
            yield Reading(metric, {(row.series,): value for row in rows if (value := getattr(row, field)) is not None})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row for each anomaly."""
        for symptom in self.symptoms():
            yield ProtectionRow(
                subject=f"anomaly in {symptom.subject}", ok=False, last_success=None, detail=symptom.text
            )


def _shown(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"  # noqa: PLR2004
