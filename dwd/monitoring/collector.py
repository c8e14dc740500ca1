"""Collection of a node's metrics from the counters that its services already keep.

Collection reads only memory and neither blocks nor takes locks, so it works with a hung disk or without a leader.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import attrs
import trio

from dwd.model.cluster_version import NEWEST
from dwd.model.ids import NodeId
from dwd.model.units import NS_PER_S
from dwd.monitoring.health import Health
from dwd.monitoring.status import StatusService
from dwd.statemachine.namespace.sessions import grants
from dwd.statemachine.schema.records import ConversionState
from dwd.storage.maintenance.scrub import Scrubber
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.system.runtime.tracing import Tracing
from dwd.wire import metrics_node as m
from dwd.wire.admin.regions import RegionRow
from dwd.wire.health import CODES, SEVERITIES
from dwd.wire.metric import Metric, Reading, Value


@attrs.define(eq=False)
class MetricsCollector:
    """The metrics collector, with read access to every service."""

    status_service: StatusService
    scrubber: Scrubber
    throttle: BackgroundThrottle
    is_connected: Callable[[NodeId], bool]  # whether another node is connected
    health: Health
    tracing: Tracing
    regions: Callable[[], Iterable[RegionRow]]  # the other regions; known on the leader only
    others: Callable[[], Iterable[Reading]]
    extend: Callable[[list[Reading]], list[Reading]]  # adds the metrics of other groups
    _last_s: float = attrs.field(default=0.0, init=False)

    def readings(self) -> list[Reading]:
        """Return the current readings of all metrics."""
        begun = trio.current_time()
        readings = [
            *self._identity(),
            *self._capacity(),
            *self._bricks(),
            *self._segments(),
            *self._healing(),
            *self._background(),
            *self._raft(),
            *self._nodes(),
            *self._geo(),
            *self._store(),
            *self._mounts(),
            *self._findings(),
            *self._tracing(),
            *self.others(),
            *self.status_service.mounts.measures.readings(),
        ]
        self._last_s = trio.current_time() - begun
        return self.extend(readings)

    def _identity(self) -> Iterator[Reading]:
        facts = self.status_service.facts
        yield Reading(m.BUILD_INFO, {(facts.version,): 1})
        yield Reading(m.VOLUME_INFO, {(facts.identity.volume.hex(), facts.identity.protection.name): 1})
        yield _scalar(m.CLUSTER_VERSION, self.status_service.metadata.state.version)
        yield _scalar(m.CLUSTER_VERSION_SUPPORTED, NEWEST)
        yield _scalar(m.FILE_LOCKS, self.status_service.metadata.state.locks.count)
        yield _scalar(m.VOLUME_GRANTED, sum(grants(self.status_service.metadata.state).values()))
        yield _scalar(m.SCRAPE_SECONDS, self._last_s)

    def _capacity(self) -> Iterator[Reading]:
        volume, space = self.status_service.metadata.state.volume, self.status_service.space.space()
        if not self.status_service.register.bricks.is_presuming:  # alert rules are evaluated without waking the node
            yield _scalar(m.VOLUME_SIZE, self.status_service.space.total())
            yield _scalar(m.VOLUME_AVAILABLE, self.status_service.space.free())
        yield _scalar(m.VOLUME_USED, self.status_service.space.used())
        yield _scalar(m.VOLUME_STORED, volume.stored_bytes)
        yield _scalar(m.VOLUME_INLINE, volume.inline_bytes)
        yield _scalar(m.VOLUME_INODES, self.status_service.space.inodes())
        yield _scalar(m.METADATA_FREE, space.metadata_free)

    def _bricks(self) -> Iterator[Reading]:
        register = self.status_service.register
        records = register.bricks.records()
        numbers = sorted(records)
        states = {number: register.state(number) for number in numbers}
        yield _count_by_name(m.BRICKS, m.BRICK_STATES, states.values())
        yield _count_by_name(
            m.BRICKS_STANDING, m.BRICK_STANDINGS, (record.admin_state.name.lower() for record in records.values())
        )
        listed, spaces = numbers[: m.BRICKS_MAX], register.bricks.spaces()
        measured = [number for number in listed if number in spaces]
        yield Reading(m.BRICK_SIZE, {(str(number),): spaces[number].total for number in measured})
        yield Reading(m.BRICK_FREE, {(str(number),): spaces[number].free for number in measured})
        yield Reading(m.BRICK_ONLINE, {(str(number),): states[number] == "online" for number in listed})
        yield Reading(m.BRICK_FAULTS, {(str(number),): register.bricks.faults(number) for number in listed})
        latencies = {(str(number),): register.bricks.latency(number) for number in listed}
        yield Reading(m.BRICK_LATENCY, {label: latency for label, latency in latencies.items() if latency is not None})

    def _segments(self) -> Iterator[Reading]:
        counters = self.status_service.segments.counters
        yield _scalar(m.SEGMENTS_WRITTEN, counters.segments_written)
        yield _scalar(m.SEGMENT_WRITTEN, counters.bytes_written)
        yield _scalar(m.SHARDS_FAILED, counters.shards_failed)
        yield _scalar(m.SEGMENT_FALLBACKS, counters.fallbacks)
        yield _scalar(m.SEGMENT_READS, counters.reads)
        yield _scalar(m.SEGMENT_READ, counters.bytes_read)
        yield _scalar(m.LOCATED_READ, counters.bytes_located)
        yield _scalar(m.DIRECT_READ, counters.bytes_read_directly)
        yield _scalar(m.SEGMENT_COMPUTED, counters.reconstructed)
        yield _scalar(m.ENCODING_SECONDS, counters.encoding_s)
        yield _scalar(m.DECODING_SECONDS, counters.decoding_s)
        yield _scalar(m.SHARDS_DAMAGED, counters.damaged)
        yield _scalar(m.SHARDS_MISSING, counters.missing)
        yield _scalar(m.HEDGES, counters.hedges)
        yield _scalar(m.HEDGES_WON, counters.hedges_won)
        yield _scalar(m.SHARDS_REBUILT, counters.shards_rebuilt)
        yield _scalar(m.SHARD_REBUILT, counters.bytes_rebuilt)

    def _healing(self) -> Iterator[Reading]:
        healing = self.status_service.healer.status()
        yield _state_set(m.HEALING, m.HEALING_STATES, healing.state)
        yield _scalar(m.SEGMENTS_SURVEYED, healing.segments)
        yield _scalar(m.SEGMENTS_DEGRADED, healing.waiting_segments)
        yield _scalar(m.SEGMENTS_ZERO_MARGIN, healing.zero_margin)
        yield _scalar(m.SEGMENTS_LOST, healing.lost)
        yield _scalar(m.SEGMENTS_AT_FALLBACK, healing.fallback)
        yield _scalar(m.SEGMENTS_DAMAGED, healing.repairing.waiting + healing.repairing.stuck)
        yield _scalar(m.SEGMENTS_CONCENTRATED, healing.concentrated)
        yield _scalar(m.SHARDS_HOMELESS, healing.no_brick)
        yield _scalar(m.HEALING_LEFT, healing.bytes_left)
        yield _scalar(m.SHARDS_MENDED, healing.repairing.repaired)
        yield _scalar(m.SHARDS_RESYNCED, healing.resynced)

    def _background(self) -> Iterator[Reading]:
        scrub, throttle_status, services = self.scrubber.status(), self.throttle.status(), self.status_service
        yield _scalar(m.SCRUB_RUNNING, scrub.running)
        yield _scalar(m.SCRUB_VERIFIED, scrub.bytes)
        yield _scalar(m.SCRUB_LEFT, scrub.bytes_left)
        yield _scalar(m.SCRUB_DAMAGED, scrub.damaged)
        yield _scalar(m.SCRUB_FINISHED, scrub.finished / NS_PER_S)
        yield _scalar(m.SCRUB_MARGIN, scrub.margin_s)
        yield _scalar(m.BACKGROUND_BYTES, throttle_status.bytes_spent)
        yield _scalar(m.BACKGROUND_OPERATIONS, throttle_status.operations_spent)
        conversions = services.protection_operations.converter.status()
        paused = sum(conversion.state is ConversionState.PAUSED for conversion in conversions)
        yield Reading(m.CONVERSIONS, {("running",): len(conversions) - paused, ("paused",): paused})
        yield _scalar(m.ORPHANS, len(services.orphans))
        yield _scalar(m.ORPHANS_REAPED, services.reaper.reaped)
        yield _scalar(m.GARBAGE_SEGMENTS, services.garbage.segments_removed)
        yield _scalar(m.GARBAGE_STRAYS, services.garbage.sweeper.unreferenced.removed)
        yield _scalar(m.SMALL_SEGMENTS, len(services.metadata.state.space_hints.small))
        yield _scalar(m.REPACKED_SEGMENTS, services.compactor.segments_written)
        yield _scalar(m.REPACKED, services.compactor.bytes_moved)

    def _raft(self) -> Iterator[Reading]:
        consensus = self.status_service.consensus
        log = consensus.statistics()
        yield _state_set(m.RAFT_ROLE, m.RAFT_ROLES, log.role)
        yield _scalar(m.RAFT_TERM, log.term)
        yield _scalar(m.RAFT_HAS_LEADER, bool(log.leader))
        yield _scalar(m.RAFT_LEADERLESS, consensus.status.leaderless_s)
        yield _scalar(m.RAFT_VOTERS, len(consensus.members.voters))
        yield _scalar(m.RAFT_LAST, log.last)
        yield _scalar(m.RAFT_COMMITTED, log.committed)
        yield _scalar(m.RAFT_APPLIED, log.applied)
        yield _scalar(m.RAFT_DURABLE, log.durable)
        yield _scalar(m.WAL_SIZE, self.status_service.facts.wal_bytes())
        yield _scalar(m.WAL_RECORDS, log.records)
        yield _scalar(m.WAL_SYNCS, log.syncs)
        yield Reading(m.WAL_SYNC_SECONDS, {(): log.sync_times})
        yield _scalar(m.WAL_BARRIERS, log.barriers)

    def _nodes(self) -> Iterator[Reading]:
        consensus = self.status_service.consensus
        peers = sorted(node for node in consensus.members.members if node != consensus.node_id)
        lags = {(str(node),): consensus.lag(node) for node in peers}
        yield Reading(m.RAFT_LAG, {label: lag for label, lag in lags.items() if lag is not None})
        yield Reading(m.NODE_HEARD, {(str(node),): self.is_connected(node) for node in peers})

    def _geo(self) -> Iterator[Reading]:
        remote_regions = [region for region in self.regions() if not region.here]
        yield Reading(m.GEO_LAG, {(row.name,): row.lag_seconds for row in remote_regions})
        yield Reading(m.GEO_LAG_BYTES, {(row.name,): row.lag_bytes for row in remote_regions})
        yield Reading(m.GEO_LAG_COMMANDS, {(row.name,): row.lag_commands for row in remote_regions})
        yield Reading(m.GEO_ARRIVED, {(row.name,): row.arrived for row in remote_regions})
        yield Reading(m.GEO_IN_TIME, {(row.name,): row.arrived_in_time for row in remote_regions})
        shares = {row.name: 1.0 if row.in_time_share is None else row.in_time_share for row in remote_regions}
        yield Reading(m.GEO_IN_TIME_SHARE, {(name,): share for name, share in shares.items()})
        yield Reading(m.GEO_OUT_OF_SYNC, {(row.name,): row.out_of_sync for row in remote_regions})
        yield Reading(m.GEO_HEARD, {(row.name,): row.state != "away" for row in remote_regions})

    def _store(self) -> Iterator[Reading]:
        store = self.status_service.store.statistics()
        yield _scalar(m.STORE_PENDING_ROWS, store.pending_rows)
        yield _scalar(m.STORE_PENDING, store.pending_bytes)
        yield _scalar(m.STORE_CACHED_ROWS, store.cached_rows)
        yield _scalar(m.STORE_CACHED, store.cached_bytes)
        yield _scalar(m.STORE_READS, store.file_reads)
        yield _scalar(m.STORE_FLUSHES, store.flushes)
        yield _scalar(m.STORE_FLUSHED, store.flushed_rows)

    def _findings(self) -> Iterator[Reading]:
        states = self.health.active_codes()
        counts = {state.code.name: state.count for state in states if state.counts}
        yield Reading(m.FINDING, {(name,): counts.get(name, 0) for name in CODES})
        yield _count_by_name(m.FINDINGS, SEVERITIES, (state.code.severity.value for state in states if state.counts))
        yield _scalar(m.FINDINGS_MUTED, sum(not state.counts for state in states))

    def _tracing(self) -> Iterator[Reading]:
        tracing = self.tracing
        yield Reading(m.TRACE_SPANS, {(outcome,): getattr(tracing, outcome) for outcome in m.TRACE_FATES})
        yield _scalar(m.TRACE_FAILURES, tracing.failed)

    def _mounts(self) -> Iterator[Reading]:
        mounts = self.status_service.mounts.all()
        connected = sum(mount.peer is not None for mount in mounts)
        yield Reading(m.MOUNTS, {("connected",): connected, ("away",): len(mounts) - connected})
        yield _scalar(
            m.GATEWAYS, sum(mount.peer is not None and mount.label.startswith("gateway ") for mount in mounts)
        )
        yield _scalar(m.MOUNTS_EXCLUSIVE, sum(mount.exclusive for mount in mounts))
        yield _scalar(m.LEASES, self.status_service.mounts.recalling.held)
        yield _scalar(m.LEASE_RECALLS, self.status_service.mounts.recalls)
        reads = self.status_service.consensus.reads
        yield Reading(m.FRESH_READS, {("lease",): reads.served, ("asked",): reads.queued})


def _scalar(metric: Metric, value: float) -> Reading:
    return Reading(metric, {(): value})


def _state_set(metric: Metric, names: Iterable[str], current: str) -> Reading:
    """Return one series per possible state, with value 1 for the current state."""
    return Reading(metric, {(name,): name == current for name in names})


def _count_by_name(metric: Metric, names: Iterable[str], found: Iterable[str]) -> Reading:
    """Return one series per name, with the number of its occurrences."""
    counts = Counter(found)
    series: dict[tuple[str, ...], Value] = {(name,): counts[name] for name in names}
    return Reading(metric, series)
