"""Wiring of the guards against old and second copies of the metadata."""

from collections.abc import Iterator

from dwd.daemon.feature import Feature
from dwd.daemon.recovery.bucket_guard import BucketGuard
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.fan_out import FanOut
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.servers.admin.server import bind
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire import health, metrics_node
from dwd.wire.admin.bricks import BRICK_PURGE, BrickPurgeReport, BrickPurgeRequest
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading


def connect(
    locations: BrickLocations,
    metadata: Metadata,
    garbage: GarbageCollector,
    groups: Groups,
    partition_paths: PartitionPaths,
    guard: BucketGuard,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    fan_out = FanOut(metadata, groups, partition_paths)

    async def purge(request: BrickPurgeRequest, _: ShowProgress) -> BrickPurgeReport:
        has_groups = not locations.identity.group and fan_out.exist
        reports = (await fan_out.each(BRICK_PURGE, request)).complete() if has_groups else []
        kept = garbage.sweeper.kept_unknown()
        if not request.dry_run:
            garbage.sweeper.purge_unknown()
        return BrickPurgeReport(
            shards=sum(kept.values()) + sum(report.shards for report in reports),
            bricks=tuple(sorted({*kept, *(brick for report in reports for brick in report.bricks)})),
            dry_run=request.dry_run,
        )

    def symptoms() -> Iterator[Symptom]:
        yield from guard.cluster.symptoms()
        for brick, count in garbage.sweeper.kept_unknown().items():
            text = f"brick {brick} has shards that the metadata does not know ({count:,}); they are being kept"
            yield Symptom(health.UNKNOWN_SHARDS, f"brick {brick}", text, count)

    def readings() -> Iterator[Reading]:
        yield Reading(metrics_node.UNKNOWN_SHARDS, {(): sum(garbage.sweeper.kept_unknown().values())})

    return Feature(
        commands=[bind(BRICK_PURGE, purge)],
        monitoring=MonitoringSource(symptoms, readings),
        at_start=[guard.begin],
        early_tasks=[guard.cluster.run],
        tasks=[guard.run],
        leader_tasks=[guard.cluster.lead],
        before_stop=[guard.cluster.before_stop],
        fsck_tasks=[guard.run, guard.cluster.run],
        at_stop=[guard.at_stop],
    )
