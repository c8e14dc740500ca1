"""The addition of other groups' figures to the root group's status, overview and metrics.

Capacity and the inode count are not added here, because `dwd.files.space` has them for the whole volume.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from dwd.partitions.core import merging
from dwd.wire import metrics_node as m
from dwd.wire.admin.group_figures import GroupFigures
from dwd.wire.admin.overview import OverviewReport, Repair
from dwd.wire.admin.reports import StatusReport
from dwd.wire.metric import Reading, Value


def status(own: StatusReport, others: Sequence[GroupFigures], problems: Sequence[str]) -> StatusReport:
    """Return the status of the volume."""
    healing = own.healing and merging.healing([own.healing, *(one.heal.healing for one in others)])
    is_concentrated = own.redundancy is not None and healing is not None and healing.concentrated
    return replace(
        own,
        state="degraded" if problems and own.state == "serving" else own.state,
        inline_bytes=own.inline_bytes + sum(one.inline_bytes for one in others),
        segments=merging.summed([own.segments, *(one.segments for one in others)], "live", "dead", "bytes"),
        findings=own.findings + len(problems),
        problems=(*own.problems, *problems),
        healing=healing,
        conversions=(*own.conversions, *(row for one in others for row in one.conversions)),
        redundancy=replace(own.redundancy, failures_tolerated=0)
        if own.redundancy and is_concentrated
        else own.redundancy,
    )


def overview(own: OverviewReport, others: Sequence[GroupFigures], problems: Sequence[str]) -> OverviewReport:
    """Return the overview of the volume."""
    return replace(
        own,
        state="degraded" if problems and own.state == "serving" else own.state,
        repair=own.repair and _repair(own.repair, others),
        conversions=(*own.conversions, *(row for one in others for row in one.conversions)),
        file_locks=own.file_locks + sum(one.locks for one in others),
    )


def _repair(own: Repair, others: Sequence[GroupFigures]) -> Repair:
    return Repair(
        healing=merging.healing([own.healing, *(one.heal.healing for one in others)]),
        by_margin=merging.by_margin([own.by_margin, *(one.heal.by_margin for one in others)]),
        draining=merging.draining([*own.draining, *(row for one in others for row in one.heal.draining)]),
        balancing=own.balancing + sum(one.heal.balancing for one in others),
        scrub=merging.scrub([own.scrub, *(one.scrub for one in others)]),
    )


def readings(own: Sequence[Reading], others: Sequence[GroupFigures], repair: Repair | None) -> list[Reading]:
    """Return the metrics of the volume. As without groups, only the leader, which has `repair`, reports on repairs."""
    added = {
        m.VOLUME_STORED.name: sum(one.segments.bytes for one in others),
        m.VOLUME_INLINE.name: sum(one.inline_bytes for one in others),
        m.FILE_LOCKS.name: sum(one.locks for one in others),
    }
    series: dict[str, dict[tuple[str, ...], Value]] = {}
    if repair is not None:
        series = _repair_series(_repair(repair, others))
        added[m.SEGMENTS_SURVEYED.name] = sum(one.segments.live for one in others)
    for one in own:
        if one.metric.name in added and isinstance(value := one.series[()], int):
            series[one.metric.name] = {(): value + added[one.metric.name]}
        elif one.metric is m.CONVERSIONS:
            states: list[tuple[str, ...]] = [(row.state,) for group in others for row in group.conversions]
            series[one.metric.name] = {k: v + states.count(k) for k, v in one.series.items() if isinstance(v, int)}
    return [Reading(one.metric, series[one.metric.name]) if one.metric.name in series else one for one in own]


def _repair_series(repair: Repair) -> dict[str, dict[tuple[str, ...], Value]]:
    healing, scrub = repair.healing, repair.scrub
    gauges = (
        (m.SEGMENTS_DEGRADED, healing.degraded),
        (m.SEGMENTS_ZERO_MARGIN, healing.zero_margin),
        (m.SEGMENTS_LOST, healing.lost),
        (m.SEGMENTS_AT_FALLBACK, healing.at_fallback),
        (m.SEGMENTS_DAMAGED, healing.damaged),
        (m.SEGMENTS_CONCENTRATED, healing.concentrated),
        (m.SHARDS_HOMELESS, healing.waiting),
        (m.HEALING_LEFT, healing.bytes_left),
        (m.SCRUB_RUNNING, scrub.running),
        (m.SCRUB_VERIFIED, scrub.bytes_read),
        (m.SCRUB_LEFT, scrub.bytes_left),
        (m.SCRUB_DAMAGED, scrub.damaged),
        (m.SCRUB_FINISHED, scrub.finished),
        (m.SCRUB_MARGIN, scrub.margin),
    )
    series: dict[str, dict[tuple[str, ...], Value]] = {metric.name: {(): value} for metric, value in gauges}
    series[m.HEALING.name] = {(name,): name == healing.state for name in m.HEALING_STATES}
    return series
