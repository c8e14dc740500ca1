"""Wiring of bucket bricks: their client, their cache and their reports."""

from collections.abc import Callable, Iterator
from typing import Final

import attrs
import trio

from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature
from dwd.model.display import shown_bytes
from dwd.model.errors import DwError
from dwd.model.units import NS_PER_S
from dwd.monitoring.sources import MonitoringSource
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import ActivatePartition
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.io.archived_shards import KEYS_MAX
from dwd.storage.bricks.io.bucket import BucketBrick
from dwd.storage.bricks.io.bucket_cache import DiskCache
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_TRIM_S: Final = 5.0
_REPORTED_AFTER_S: Final = 2.0  # requests that fail for less time are not a finding
_REPROBE_S: Final = 60.0


@attrs.frozen
class _BucketMonitor:
    """The reports on this node's use of the bucket."""

    _buckets: Buckets
    _segments: Segments
    _traffic: BucketTraffic
    _cache: DiskCache
    _cache_limit: Callable[[], int]

    async def trim(self) -> None:
        """Give back memory and disk space until cancelled."""
        await trio.to_thread.run_sync(self._cache.trim, abandon_on_cancel=True)
        await run_loop("bucket-cache", self._trim_when_due)

    async def _trim_when_due(self) -> None:
        await trio.sleep(_TRIM_S)
        self._segments.bucket_reader.release()
        self._cache.limit = self._cache_limit()
        if self._cache.size:
            await trio.to_thread.run_sync(self._cache.trim, abandon_on_cancel=True)

    async def probe_protection(self) -> None:
        """Probe the server whenever the bucket comes online, so that an idle volume also has the finding."""
        await run_loop("bucket-probe", self._probe_if_online, retry_on=DwError, retry_s=_REPROBE_S)

    async def _probe_if_online(self) -> None:
        brick = self._online_brick()
        if brick is None or brick.missing_protection is not None:
            await self._segments.brick_set.changed.wait()
            return
        await trio.to_thread.run_sync(brick.probe_protection, abandon_on_cancel=True)

    def _online_brick(self) -> BucketBrick | None:
        bricks = self._segments.brick_set
        brick = None if bricks.bucket is None else bricks.find(bricks.bucket)
        return brick if isinstance(brick, BucketBrick) else None

    def symptoms(self) -> Iterator[Symptom]:
        if (record := self._buckets.present) is None:
            return
        url = self._buckets.url(record.id)
        if problem := self._problem():
            yield Symptom(health.BUCKET_UNAVAILABLE, url, f"the bucket {url} is unavailable: {problem}")
        if keys := self._traffic.archived.sorted_keys():
            count = f"{len(keys)} or more" if len(keys) == KEYS_MAX else len(keys)
            yield Symptom(
                health.BUCKET_ARCHIVED, url, f"archived objects in {url}: {count}, such as {keys[0]}", len(keys)
            )
        if (brick := self._online_brick()) is not None and brick.missing_protection:
            yield Symptom(health.BUCKET_UNPROTECTED, url, brick.missing_protection)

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
            f"{sum(traffic.requests().values()):,} requests, {shown_bytes(traffic.bytes_read)} read, "
            f"{shown_bytes(traffic.bytes_written)} written; "
            f"cache {shown_bytes(self._cache.size)} of {shown_bytes(self._cache.limit)}"
        )
        succeeded = traffic.last_success_ns and traffic.last_success_ns // NS_PER_S
        subject = f"bucket {self._buckets.url(record.id)}"
        yield ProtectionRow(subject=subject, ok=not problem, last_success=succeeded, detail=problem or usage)

    def _problem(self) -> str:
        bricks = self._segments.brick_set
        if bricks.bucket is not None and bricks.find(bricks.bucket) is None:
            condition = bricks.condition(bricks.bucket)
            return condition.evidence if condition.is_seen else ""
        failure = self._traffic.failure()
        return failure.cause if failure and failure.last - failure.first >= _REPORTED_AFTER_S else ""


def relist_on_arrival(bricks: Bricks, command: Command, _: Outcome) -> None:
    """List the objects of a partition that has arrived, and migrate its data if necessary."""
    if type(command.operation) is ActivatePartition and bricks.bucket is not None:
        bricks.renew(bricks.bucket)


def connect(
    options: ServeOptions,
    segments: Segments,
    throttle: BackgroundThrottle,
    buckets: Buckets,
    traffic: BucketTraffic,
    cache: DiskCache,
) -> Feature:
    """Return the feature's tasks and reports."""

    def cache_limit() -> int:
        return options.cache_bytes // throttle.sharers()

    monitor = _BucketMonitor(buckets, segments, traffic, cache, cache_limit)
    return Feature(
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(segments.bucket_reader.run, monitor.trim, monitor.probe_protection),
    )
