"""Collection of a node's metrics from the counters that its services already keep.

Collection reads only memory and neither blocks nor takes locks, so it works with a hung disk or without a leader.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import attrs
import trio

from dwd.maintenance.scrub import Scrubber
from dwd.maintenance.throttle import BackgroundThrottle
from dwd.model.cluster_version import NEWEST
from dwd.model.ids import NodeId
from dwd.model.units import NS_PER_S
from dwd.monitoring.health import Health
from dwd.monitoring.status import StatusService
from dwd.runtime.tracing import Tracing
from dwd.statemachine.schema.records import ConversionState
from dwd.wire import metrics_node as m
from dwd.wire.admin.regions import RegionRow
from dwd.wire.health import CODES, SEVERITIES
from dwd.wire.metric import Metric, Reading, Value


@attrs.define(eq=False)
class MetricsCollector:
    """The metrics collector, with read access to every service."""

    administration: StatusService
    scrubber: Scrubber
    pacer: BackgroundThrottle
    is_heard: Callable[[NodeId], bool]  # whether another node is connected
    health: Health
    tracing: Tracing
    regions: Callable[[], Iterable[RegionRow]]  # the other regions; known on the leader only
    others: Callable[[], Iterable[Reading]] = tuple
    extend: Callable[[list[Reading]], list[Reading]] = lambda own: own  # adds the figures of other groups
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
            *self.administration.mounts.measures.readings(),
        ]
        self._last_s = trio.current_time() - begun
        return self.extend(readings)

    def _identity(self) -> Iterator[Reading]:
        facts = self.administration.facts
        yield Reading(m.BUILD_INFO, {(facts.version,): 1})
        yield Reading(m.VOLUME_INFO, {(facts.identity.volume.hex(), facts.identity.protection.name): 1})
        yield _one(m.CLUSTER_VERSION, self.administration.metadata.state.version)
        yield _one(m.CLUSTER_VERSION_SUPPORTED, NEWEST)
        yield _one(m.FILE_LOCKS, self.administration.metadata.state.locks.count)
        yield _one(m.SCRAPE_SECONDS, self._last_s)

    def _capacity(self) -> Iterator[Reading]:
        volume, room = self.administration.metadata.state.volume, self.administration.space.room()
        yield _one(m.VOLUME_SIZE, self.administration.space.total())
        yield _one(m.VOLUME_AVAILABLE, room.available)
        yield _one(m.VOLUME_USED, self.administration.space.used())
        yield _one(m.VOLUME_STORED, volume.stored_bytes)
        yield _one(m.VOLUME_INLINE, volume.inline_bytes)
        yield _one(m.VOLUME_INODES, self.administration.space.inodes())
        yield _one(m.METADATA_FREE, room.metadata_free)

    def _bricks(self) -> Iterator[Reading]:
        register = self.administration.register
        records = register.bricks.records()
        numbers = sorted(records)
        states = {number: register.state(number) for number in numbers}
        yield _by_name(m.BRICKS, m.BRICK_STATES, states.values())
        yield _by_name(m.BRICKS_STANDING, m.BRICK_STANDINGS, (one.standing.name.lower() for one in records.values()))
        listed, rooms = numbers[: m.BRICKS_MAX], register.bricks.rooms()
        measured = [number for number in listed if number in rooms]
        yield Reading(m.BRICK_SIZE, {(str(number),): rooms[number].total for number in measured})
        yield Reading(m.BRICK_FREE, {(str(number),): rooms[number].free for number in measured})
        yield Reading(m.BRICK_ONLINE, {(str(number),): states[number] == "online" for number in listed})
        yield Reading(m.BRICK_FAULTS, {(str(number),): register.bricks.faults(number) for number in listed})
        latencies = {(str(number),): register.bricks.latency(number) for number in listed}
        yield Reading(m.BRICK_LATENCY, {label: took for label, took in latencies.items() if took is not None})

    def _segments(self) -> Iterator[Reading]:
        counted = self.administration.segments.counters
        yield _one(m.SEGMENTS_WRITTEN, counted.segments_written)
        yield _one(m.SEGMENT_WRITTEN, counted.bytes_written)
        yield _one(m.SHARDS_FAILED, counted.shards_failed)
        yield _one(m.SEGMENT_FALLBACKS, counted.fallbacks)
        yield _one(m.SEGMENT_READS, counted.reads)
        yield _one(m.SEGMENT_READ, counted.bytes_read)
        yield _one(m.SEGMENT_COMPUTED, counted.reconstructed)
        yield _one(m.ENCODING_SECONDS, counted.encoding_s)
        yield _one(m.DECODING_SECONDS, counted.decoding_s)
        yield _one(m.SHARDS_DAMAGED, counted.damaged)
        yield _one(m.SHARDS_MISSING, counted.missing)
        yield _one(m.HEDGES, counted.hedges)
        yield _one(m.HEDGES_WON, counted.hedges_won)
        yield _one(m.SHARDS_REBUILT, counted.shards_rebuilt)
        yield _one(m.SHARD_REBUILT, counted.bytes_rebuilt)

    def _healing(self) -> Iterator[Reading]:
        healing = self.administration.healer.status()
        yield _one_of(m.HEALING, m.HEALING_STATES, healing.state)
        yield _one(m.SEGMENTS_SURVEYED, healing.segments)
        yield _one(m.SEGMENTS_DEGRADED, healing.waiting_segments)
        yield _one(m.SEGMENTS_ZERO_MARGIN, healing.zero_margin)
        yield _one(m.SEGMENTS_LOST, healing.lost)
        yield _one(m.SEGMENTS_AT_FALLBACK, healing.fallback)
        yield _one(m.SEGMENTS_DAMAGED, healing.mending.waiting + healing.mending.stuck)
        yield _one(m.SEGMENTS_CONCENTRATED, healing.concentrated)
        yield _one(m.SHARDS_HOMELESS, healing.no_brick)
        yield _one(m.HEALING_LEFT, healing.bytes_left)
        yield _one(m.SHARDS_MENDED, healing.mending.mended)
        yield _one(m.SHARDS_RESYNCED, healing.resynced)

    def _background(self) -> Iterator[Reading]:
        scrub, spent, services = self.scrubber.status(), self.pacer.status(), self.administration
        yield _one(m.SCRUB_RUNNING, scrub.running)
        yield _one(m.SCRUB_VERIFIED, scrub.bytes)
        yield _one(m.SCRUB_LEFT, scrub.bytes_left)
        yield _one(m.SCRUB_DAMAGED, scrub.damaged)
        yield _one(m.SCRUB_FINISHED, scrub.finished / NS_PER_S)
        yield _one(m.SCRUB_MARGIN, scrub.margin_s)
        yield _one(m.BACKGROUND_BYTES, spent.bytes_spent)
        yield _one(m.BACKGROUND_OPERATIONS, spent.operations_spent)
        conversions = services.protecting.converter.status()
        paused = sum(one.state is ConversionState.PAUSED for one in conversions)
        yield Reading(m.CONVERSIONS, {("running",): len(conversions) - paused, ("paused",): paused})
        yield _one(m.ORPHANS, len(services.orphans))
        yield _one(m.ORPHANS_REAPED, services.reaper.reaped)
        yield _one(m.GARBAGE_SEGMENTS, services.garbage.segments_removed)
        yield _one(m.GARBAGE_STRAYS, services.garbage.strays_removed)
        yield _one(m.REPACKED_SEGMENTS, services.repacker.segments_written)
        yield _one(m.REPACKED, services.repacker.bytes_moved)

    def _raft(self) -> Iterator[Reading]:
        consensus = self.administration.consensus
        log = consensus.statistics()
        yield _one_of(m.RAFT_ROLE, m.RAFT_ROLES, log.role)
        yield _one(m.RAFT_TERM, log.term)
        yield _one(m.RAFT_HAS_LEADER, bool(log.leader))
        yield _one(m.RAFT_LEADERLESS, consensus.standing.leaderless_s)
        yield _one(m.RAFT_VOTERS, len(consensus.members.voters))
        yield _one(m.RAFT_LAST, log.last)
        yield _one(m.RAFT_COMMITTED, log.committed)
        yield _one(m.RAFT_APPLIED, log.applied)
        yield _one(m.RAFT_DURABLE, log.durable)
        yield _one(m.WAL_SIZE, self.administration.facts.wal_bytes())
        yield _one(m.WAL_RECORDS, log.records)
        yield _one(m.WAL_SYNCS, log.syncs)
        yield Reading(m.WAL_SYNC_SECONDS, {(): log.sync_times})
        yield _one(m.WAL_BARRIERS, log.barriers)

    def _nodes(self) -> Iterator[Reading]:
        consensus = self.administration.consensus
        others = sorted(node for node in consensus.members.members if node != consensus.node_id)
        lags = {(str(node),): consensus.lag(node) for node in others}
        yield Reading(m.RAFT_LAG, {label: lag for label, lag in lags.items() if lag is not None})
        yield Reading(m.NODE_HEARD, {(str(node),): self.is_heard(node) for node in others})

    def _geo(self) -> Iterator[Reading]:
        others = [one for one in self.regions() if not one.here]
        yield Reading(m.GEO_LAG, {(one.name,): one.lag_seconds for one in others})
        yield Reading(m.GEO_LAG_BYTES, {(one.name,): one.lag_bytes for one in others})
        yield Reading(m.GEO_LAG_COMMANDS, {(one.name,): one.lag_commands for one in others})
        yield Reading(m.GEO_ARRIVED, {(one.name,): one.arrived for one in others})
        yield Reading(m.GEO_IN_TIME, {(one.name,): one.arrived_in_time for one in others})
        shares = {one.name: 1.0 if one.in_time_share is None else one.in_time_share for one in others}
        yield Reading(m.GEO_IN_TIME_SHARE, {(name,): share for name, share in shares.items()})
        yield Reading(m.GEO_HEARD, {(one.name,): one.state != "away" for one in others})

    def _store(self) -> Iterator[Reading]:
        store = self.administration.store.statistics()
        yield _one(m.STORE_PENDING_ROWS, store.pending_rows)
        yield _one(m.STORE_PENDING, store.pending_bytes)
        yield _one(m.STORE_CACHED_ROWS, store.cached_rows)
        yield _one(m.STORE_CACHED, store.cached_bytes)
        yield _one(m.STORE_READS, store.file_reads)
        yield _one(m.STORE_FLUSHES, store.flushes)
        yield _one(m.STORE_FLUSHED, store.flushed_rows)

    def _findings(self) -> Iterator[Reading]:
        states = self.health.look()
        counts = {state.code.name: state.count for state in states if state.counts}
        yield Reading(m.FINDING, {(name,): counts.get(name, 0) for name in CODES})
        yield _by_name(m.FINDINGS, SEVERITIES, (state.code.severity.value for state in states if state.counts))
        yield _one(m.FINDINGS_MUTED, sum(not state.counts for state in states))

    def _tracing(self) -> Iterator[Reading]:
        tracing = self.tracing
        yield Reading(m.TRACE_SPANS, {(fate,): getattr(tracing, fate) for fate in m.TRACE_FATES})
        yield _one(m.TRACE_FAILURES, tracing.failed)

    def _mounts(self) -> Iterator[Reading]:
        mounts = self.administration.mounts.all()
        connected = sum(mount.peer is not None for mount in mounts)
        yield Reading(m.MOUNTS, {("connected",): connected, ("away",): len(mounts) - connected})
        yield _one(m.GATEWAYS, sum(mount.peer is not None and mount.label.startswith("gateway ") for mount in mounts))
        yield _one(m.MOUNTS_EXCLUSIVE, sum(mount.exclusive for mount in mounts))
        yield _one(m.LEASES, self.administration.mounts.recalling.held)
        yield _one(m.LEASE_RECALLS, self.administration.mounts.recalls)
        reads = self.administration.consensus.reads
        yield Reading(m.FRESH_READS, {("lease",): reads.served, ("asked",): reads.asked})


def _one(metric: Metric, value: float) -> Reading:
    return Reading(metric, {(): value})


def _one_of(metric: Metric, names: Iterable[str], now: str) -> Reading:
    """Return one series per possible state, with value 1 for the current state."""
    return Reading(metric, {(name,): name == now for name in names})


def _by_name(metric: Metric, names: Iterable[str], found: Iterable[str]) -> Reading:
    """Return one series per name, with the number of its occurrences."""
    counts = Counter(found)
    series: dict[tuple[str, ...], Value] = {(name,): counts[name] for name in names}
    return Reading(metric, series)
