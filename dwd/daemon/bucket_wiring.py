"""Wiring of bucket bricks: their client, their cache and their reports."""

from collections.abc import Iterator
from typing import Final

import attrs
import trio

from dwd.bricks.buckets import Buckets
from dwd.bricks.io.bucket_cache import DiskCache
from dwd.bricks.io.bucket_traffic import BucketTraffic
from dwd.daemon.feature import Feature, FeatureContext
from dwd.host.data_dir import CACHE
from dwd.monitoring.sources import MonitoringSource
from dwd.segments.segments import Segments
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_TRIM_S: Final = 5.0
_REPORTED_AFTER_S: Final = 2.0  # requests that fail for less time are not a finding


@attrs.frozen
class _BucketMonitor:
    """The reports on this node's use of the bucket."""

    _buckets: Buckets
    _segments: Segments
    _traffic: BucketTraffic
    _cache: DiskCache

    async def trim(self) -> None:
        """Give back memory and disk space until cancelled."""
        await trio.to_thread.run_sync(self._cache.trim, abandon_on_cancel=True)
        while True:
            await trio.sleep(_TRIM_S)
            self._segments.bucket_reader.release()
            if self._cache.size:
                await trio.to_thread.run_sync(self._cache.trim, abandon_on_cancel=True)

    def symptoms(self) -> Iterator[Symptom]:
        if (record := self._buckets.present) is not None and (problem := self._problem()):
            url = self._buckets.url(record.id)
            yield Symptom(health.BUCKET_UNAVAILABLE, url, f"the bucket {url} is unavailable: {problem}")

    def readings(self) -> Iterator[Reading]:
        traffic, reader = self._traffic, self._segments.bucket_reader
        yield Reading(metrics_node.BUCKET_REQUESTS, traffic.requests())
        yield Reading(metrics_node.BUCKET_READ, {(): traffic.bytes_read})
        yield Reading(metrics_node.BUCKET_WRITTEN, {(): traffic.bytes_written})
        yield Reading(metrics_node.BUCKET_CACHE_HITS, {("memory",): reader.memory_hits, ("disk",): reader.disk_hits})
        yield Reading(metrics_node.BUCKET_CACHE_MISSES, {(): reader.misses})
        yield Reading(metrics_node.BUCKET_CACHE_SIZE, {(): self._cache.size})

    def rows(self) -> Iterator[ProtectionRow]:
        if (record := self._buckets.present) is None:
            return
        traffic, problem = self._traffic, self._problem()
        usage = (
            f"{sum(traffic.requests().values()):,} requests, {traffic.bytes_read:,} bytes read, "
            f"{traffic.bytes_written:,} written; cache {self._cache.size:,} of {self._cache.limit:,} bytes"
        )
        subject = f"bucket {self._buckets.url(record.id)}"
        yield ProtectionRow(subject=subject, ok=not problem, last_success=traffic.answered_ns, detail=problem or usage)

    def _problem(self) -> str:
        bricks = self._segments.brick_set
        if bricks.bucket is not None and bricks.find(bricks.bucket) is None:
            condition = bricks.condition(bricks.bucket)
            return condition.evidence if condition.is_seen else ""
        failure = self._traffic.failure()
        return failure.cause if failure and failure.last - failure.first >= _REPORTED_AFTER_S else ""


def connect(context: FeatureContext, traffic: BucketTraffic) -> Feature:
    """Return the feature's tasks and reports."""
    cache = DiskCache(context.folder.path / CACHE, context.options.cache_bytes)
    context.segments.bucket_reader.cache = cache if cache.limit else None
    monitor = _BucketMonitor(context.buckets, context.segments, traffic, cache)
    return Feature(
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(context.segments.bucket_reader.run, monitor.trim),
    )
