"""The addition of other groups' statistics to the root group's status, overview and metrics.

Capacity and the inode count are not added here, because `dwd.storage.files.space` has them for the whole volume.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dwd.partitions.core import merging
from dwd.wire import metrics_node as m
from dwd.wire.admin.group_statistics import GroupStatistics
from dwd.wire.admin.overview import OverviewReport, Repair
from dwd.wire.admin.reports import MigrationProgress, StatusReport
from dwd.wire.metric import SERIES_MAX, Reading, Value

_QUOTA_FIELDS: Final = {
    m.QUOTA_USED_BYTES.name: "used_bytes",
    m.QUOTA_LIMIT_BYTES.name: "limit_bytes",
    m.QUOTA_USED_INODES.name: "used_inodes",
    m.QUOTA_LIMIT_INODES.name: "limit_inodes",
}


def status(own: StatusReport, others: Sequence[GroupStatistics], problems: Sequence[str]) -> StatusReport:
    """Return the status of the volume."""
    healing = own.healing and merging.healing([own.healing, *(group_stats.heal.healing for group_stats in others)])
    redundancy = own.redundancy
    if redundancy is not None:
        groups = (
            group_stats.failures_tolerated for group_stats in others if group_stats.failures_tolerated is not None
        )
        tolerated = 0 if healing and healing.concentrated else min([redundancy.failures_tolerated, *groups])
        redundancy = replace(redundancy, failures_tolerated=tolerated)
    return replace(
        own,
        state="degraded" if problems and own.state == "serving" else own.state,
        inline_bytes=own.inline_bytes + sum(group_stats.inline_bytes for group_stats in others),
        segments=merging.summed(
            [own.segments, *(group_stats.segments for group_stats in others)], "live", "dead", "bytes"
        ),
        findings=own.findings + len(problems),
        problems=(*own.problems, *problems),
        healing=healing,
        conversions=(*own.conversions, *(row for group_stats in others for row in group_stats.conversions)),
        redundancy=redundancy,
        migration=_migration(list(filter(None, (own.migration, *(group.migration for group in others))))),
    )


def _migration(parts: Sequence[MigrationProgress]) -> MigrationProgress | None:
    problem = next((part.problem for part in parts if part.problem), "")
    return replace(merging.summed(parts, "segments_left", "bytes_left"), problem=problem) if parts else None


def overview(own: OverviewReport, others: Sequence[GroupStatistics], problems: Sequence[str]) -> OverviewReport:
    """Return the overview of the volume."""
    return replace(
        own,
        state="degraded" if problems and own.state == "serving" else own.state,
        repair=own.repair and _repair(own.repair, others),
        conversions=(*own.conversions, *(row for group_stats in others for row in group_stats.conversions)),
        file_locks=own.file_locks + sum(group_stats.locks for group_stats in others),
    )


def _repair(own: Repair, others: Sequence[GroupStatistics]) -> Repair:
    return Repair(
        healing=merging.healing([own.healing, *(group_stats.heal.healing for group_stats in others)]),
        by_margin=merging.by_margin([own.by_margin, *(group_stats.heal.by_margin for group_stats in others)]),
        draining=merging.draining(
            [*own.draining, *(row for group_stats in others for row in group_stats.heal.draining)]
        ),
        balancing=own.balancing + sum(group_stats.heal.balancing for group_stats in others),
        scrub=merging.scrub([own.scrub, *(group_stats.scrub for group_stats in others)]),
    )


def readings(
    own: Sequence[Reading], others: Sequence[GroupStatistics], repair: Repair | None, holds: set[str]
) -> list[Reading]:
    """Return the metrics of the volume. As without groups, only the leader, which has `repair`, reports on repairs."""
    added = {
        m.VOLUME_STORED.name: sum(group_stats.segments.bytes for group_stats in others),
        m.VOLUME_INLINE.name: sum(group_stats.inline_bytes for group_stats in others),
        m.FILE_LOCKS.name: sum(group_stats.locks for group_stats in others),
        m.RETENTION_SEALED_FILES.name: sum(group_stats.sealed_files for group_stats in others),
        m.RETENTION_HOLDS.name: len({name for group_stats in others for name in group_stats.holds} - holds),
    }
    series: dict[str, dict[tuple[str, ...], Value]] = {}
    if repair is not None:
        series = _repair_series(_repair(repair, others))
        added[m.MIGRATION_LEFT.name] = sum(group.migration.bytes_left for group in others if group.migration)
        added[m.SEGMENTS_SURVEYED.name] = sum(group_stats.segments.live for group_stats in others)
    for reading in own:
        if reading.metric.name in added and isinstance(value := reading.series[()], int):
            series[reading.metric.name] = {(): value + added[reading.metric.name]}
        elif (field := _QUOTA_FIELDS.get(reading.metric.name)) is not None:
            values = (((row.path,), getattr(row, field)) for group_stats in others for row in group_stats.quotas)
            known = (*reading.series.items(), *(pair for pair in values if pair[1] is not None))
            series[reading.metric.name] = dict(known[: SERIES_MAX - 1])
        elif reading.metric is m.CONVERSIONS:
            states: list[tuple[str, ...]] = [(row.state,) for group in others for row in group.conversions]
            series[reading.metric.name] = {
                k: v + states.count(k) for k, v in reading.series.items() if isinstance(v, int)
            }
    return [
        Reading(reading.metric, series[reading.metric.name]) if reading.metric.name in series else reading
        for reading in own
    ]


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
