"""Aggregation of the metrics that mounts report. Totals keep the counts of mounts that have gone.

Only the increase since the previous report is added, so totals never decrease. Mounts beyond `MOUNTS_MAX` share one
series. Mounts with the same mount point (in different mount namespaces) also share a series.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final

import attrs

from dwd.model.ids import SessionId
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.wire import metrics_mount as m
from dwd.wire.messages import Measured
from dwd.wire.metric import OTHER, SECONDS_BOUNDS, Distribution, LabelValues, Metric, Reading, Value
from dwd.wire.mount_counters import MountCounters, OperationTimes

_ZERO_COUNTERS = MountCounters()
_LOOKUPS: Final[Mapping[str, LabelValues]] = {
    "inode_hits": ("inodes", "hit"),
    "inode_misses": ("inodes", "miss"),
    "block_hits": ("blocks", "hit"),
    "block_misses": ("blocks", "miss"),
    "disk_hits": ("disk", "hit"),
    "disk_misses": ("disk", "miss"),
}
_SUMMED: Final = ("read_bytes", "written_bytes", *_LOOKUPS)  # monotonic counters of MountCounters
_KNOWN = frozenset(m.OPERATIONS + m.GATEWAY_OPERATIONS)
_TOTAL_MAX: Final = (1 << 63) - 1  # the wire format has 64 bits, and a mount's values are untrusted
_COUNT_MAX: Final = 1 << 53  # per bucket and operation; lower because these are summed again


def _saturating_add(total: int, increase: int, limit: int) -> int:
    return min(limit, total + max(0, increase))


@attrs.define
class RequestTotals:
    """The totals of one operation over all mounts."""

    counts: list[int] = attrs.Factory(lambda: [0] * (len(SECONDS_BOUNDS) + 1))
    seconds: float = 0.0
    failed: int = 0

    def add(self, now: OperationTimes, before: OperationTimes | None) -> None:
        """Add the increase since the previous report."""
        previous_counts = before.counts if before is not None else (0,) * len(now.counts)
        for bucket, (count, old) in enumerate(zip(now.counts, previous_counts, strict=True)):
            self.counts[bucket] = _saturating_add(self.counts[bucket], count - old, _COUNT_MAX)
        self.seconds += max(0.0, now.seconds - (before.seconds if before else 0.0))
        self.failed = _saturating_add(self.failed, now.failed - (before.failed if before else 0), _COUNT_MAX)


@attrs.frozen
class _LastReport:
    """A mount's last report."""

    label: str
    time_ns: int
    operations: Mapping[str, OperationTimes]
    counters: MountCounters


@attrs.frozen
class MountTotals:
    """Totals over all mounts since startup."""

    read: int  # bytes
    written: int
    failed: int  # operations


class MountMetricsAggregator:
    """The mount metrics of one node. At most one report is kept per session."""

    def __init__(self, clock: WallClock, every_s: float) -> None:
        """Initialize the totals. Mounts are asked to report every `every_s` seconds."""
        self._clock = clock
        self.every_s = every_s
        self._sums = {operation: RequestTotals() for operation in m.OPERATIONS}
        self._recent = {operation: RequestTotals() for operation in m.OPERATIONS}
        self._totals = dict.fromkeys(_SUMMED, 0)
        self._last_reports: dict[SessionId, _LastReport] = {}
        self._untaken: dict[str, RequestTotals] = {}

    def record(self, session: SessionId, label: str, report: Measured, *, is_resumed: bool = False) -> None:
        """Add a report already validated by `dwd.wire.checks`. Operations unknown to this version are ignored.

        `is_resumed` means that the session began with another daemon. The report's number of connections does not show
        that, because a report that was prepared during an outage is sent unchanged after it.
        """
        before = self._last_reports.get(session)
        operations = {
            operation.operation: operation for operation in report.operations if operation.operation in _KNOWN
        }
        for name, times in operations.items():
            earlier = None if before is None else before.operations.get(name)
            is_new = before is not None or not (is_resumed or report.counters.connections > 1)
            if is_new:
                self._untaken.setdefault(name, RequestTotals()).add(times, earlier)
            if name in self._sums:
                self._sums[name].add(times, earlier)
                if is_new:
                    self._recent[name].add(times, earlier)
        old = _ZERO_COUNTERS if before is None else before.counters
        for name in _SUMMED:
            increase = getattr(report.counters, name) - getattr(old, name)
            self._totals[name] = _saturating_add(self._totals[name], increase, _TOTAL_MAX)
        self._last_reports[session] = _LastReport(label, self._clock.now_ns(), operations, report.counters)

    def forget(self, session: SessionId) -> None:
        """Drop the last report of a mount that has gone."""
        self._last_reports.pop(session, None)

    def with_unstored_incidents(self) -> set[str]:
        """Return the labels of the mounts that have unapplied changes which they cannot store."""
        return {report.label for report in self._last_reports.values() if report.counters.unstored_incidents > 0}

    def counters(self) -> list[tuple[str, MountCounters]]:
        """Return the label and the latest counters of each mount."""
        return [(report.label, report.counters) for report in self._last_reports.values()]

    def journal_of(self, session: SessionId) -> str:
        """Return the state of a mount's local journal, which is empty until the mount has reported."""
        if (report := self._last_reports.get(session)) is None:
            return ""
        return (
            "unavailable" if report.counters.is_journal_unavailable else "on" if report.counters.has_journal else "off"
        )

    def take_requests(self) -> dict[str, RequestTotals]:
        """Return the requests reported since the previous call, by operation, for totals that outlive this process.

        The first report of a mount that has reconnected is left out: it repeats what an earlier daemon has counted.
        """
        taken, self._untaken = self._untaken, {}
        return taken

    def recent(self) -> Mapping[str, RequestTotals]:
        """Return the totals by operation, without the requests that mounts made before they reached this process."""
        return self._recent

    def totals(self) -> MountTotals:
        """Return the bytes read, bytes written and failed operations of all mounts."""
        failed = sum(totals.failed for totals in self._sums.values())
        return MountTotals(self._totals["read_bytes"], self._totals["written_bytes"], failed)

    def counts(self, operations: Iterable[str]) -> tuple[int, ...]:
        """Return the combined latency histogram of these operations, as a count per bucket."""
        return tuple(map(sum, zip(*(self._sums[name].counts for name in operations), strict=True)))

    def readings(self) -> Iterator[Reading]:
        """Yield the current values of all mount metrics."""
        sums = self._sums.items()
        yield Reading(m.FUSE_SECONDS, {(name,): Distribution(tuple(s.counts), s.seconds) for name, s in sums})
        yield Reading(m.FUSE_ERRORS, {(name,): s.failed for name, s in sums})
        totals = self._totals
        yield Reading(m.FUSE_READ, {(): totals["read_bytes"]})
        yield Reading(m.FUSE_WRITTEN, {(): totals["written_bytes"]})
        yield Reading(m.CACHE_LOOKUPS, {labels: totals[name] for name, labels in _LOOKUPS.items()})
        yield from self._by_mount()

    def _by_mount(self) -> Iterator[Reading]:
        """Yield the per-mount metrics. The oldest mounts get their own series."""
        labels = list(dict.fromkeys(report.label for report in self._last_reports.values()))[: m.MOUNTS_MAX]
        series: dict[Metric, dict[LabelValues, Value]] = {metric: {} for metric in _BY_MOUNT}
        reported: dict[LabelValues, Value] = {}
        for report in self._last_reports.values():
            label = (report.label if report.label in labels else OTHER,)
            for metric, value in zip(_BY_MOUNT, _mount_values(report), strict=True):
                sums = series[metric]
                sums[label] = min(_TOTAL_MAX, _number(sums.get(label)) + value)
            seconds = report.time_ns / NS_PER_S
            reported[label] = min(seconds, _number(reported.get(label, seconds)))
        yield from (Reading(metric, sums) for metric, sums in series.items())
        yield Reading(m.MOUNT_REPORTED, reported)


_BY_MOUNT = (
    *(m.MOUNT_OPERATIONS, m.MOUNT_SECONDS, m.MOUNT_ERRORS, m.MOUNT_DIRTY),
    *(m.MOUNT_WAITING, m.MOUNT_CONNECTIONS, m.MOUNT_CPU, m.MOUNT_RESIDENT, m.MOUNT_TASK_FAILURES),
    *(
        m.MOUNT_DISK_BYTES,
        m.MOUNT_DISK_ERRORS,
        m.MOUNT_WARMED,
        m.MOUNT_JOURNAL,
        m.MOUNT_JOURNAL_WAITS,
        m.MOUNT_REPLAYED,
        m.MOUNT_RESTARTS,
        m.MOUNT_NATIVE_READS,
        m.MOUNT_RETURNED_READS,
    ),
)


def _mount_values(report: _LastReport) -> tuple[float, ...]:
    """Return a mount's values in the order of `_BY_MOUNT`."""
    operations, counters = report.operations.values(), report.counters
    return (
        sum(chain.from_iterable(operation.counts for operation in operations)),
        sum(operation.seconds for operation in operations),
        sum(operation.failed for operation in operations),
        counters.dirty_bytes,
        counters.waiting_calls,
        counters.connections,
        counters.cpu_s,
        counters.resident_bytes,
        counters.task_failures,
        counters.disk_bytes,
        counters.disk_errors,
        counters.warmed_bytes,
        counters.journal_bytes,
        counters.journal_waits,
        counters.replayed_records,
        counters.worker_restarts,
        counters.native_reads,
        counters.returned_reads,
    )


def _number(value: Value | None) -> float:
    return value if isinstance(value, int | float) else 0
