"""Wiring of the services that handle mount requests."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import attrs

from dwd.cluster.offline_sessions import OfflineSessions
from dwd.codec.segment_frames import FrameCodec
from dwd.daemon.peering import Peering
from dwd.daemon.wiring.access import Access
from dwd.daemon.wiring.geo import GeoServices
from dwd.daemon.wiring.hooks import Hooks
from dwd.daemon.wiring.resources import NodeResources
from dwd.model.ids import NodeId, SegmentId
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import Buckets, listed_partitions
from dwd.storage.bricks.io.bucket import BucketOpener
from dwd.storage.bricks.io.bucket_cache import DiskCache
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.api import FileApi
from dwd.storage.files.mount_metrics import MountMetricsAggregator
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.partition_access import PartitionAccess
from dwd.storage.files.read_maps import BucketCaches, ReadMapper
from dwd.storage.files.reader import FileReader
from dwd.storage.files.reaper import Reaper
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.ticket_keys import TicketKeys
from dwd.storage.files.writer import EarlyAckHooks, FileWriter
from dwd.storage.maintenance.log_space import LogSpace
from dwd.storage.maintenance.quorum_space import QuorumSpace
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_consistency import ReadConsistency
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import CACHE, group_directory
from dwd.system.host.wall_clock import FileClock, SystemClock
from dwd.system.net.unix_listener import peer_of
from dwd.system.runtime.tracing import Tracing

_CATCH_UP_S = 0.05  # delay before a follower retries a read for which its state may be stale


@attrs.frozen
class FileServices:
    """The services that handle mount requests."""

    metadata: Metadata
    segments: Segments
    space: SpaceTracker
    offline_sessions: OfflineSessions
    reaper: Reaper
    orphans: OrphanTracker
    mounts: Mounts
    tracing: Tracing
    buckets: Buckets
    traffic: BucketTraffic
    cache: DiskCache
    log_space: LogSpace
    maps: ReadMapper

    def mount_services(
        self, hooks: Hooks, consensus: Consensus, geo: GeoServices, access: Access, peering: Peering
    ) -> MountServices:
        """Return the services used by a mount connection."""
        metadata, space = self.metadata, self.space
        reader = FileReader(metadata.state, self.segments, lambda: 0.0 if consensus.alone else _CATCH_UP_S)
        early_ack = EarlyAckHooks(geo.levels.is_eventual, self.mounts.send_logged)
        writer = FileWriter(metadata, self.segments, space, self.mounts.recalling, early_ack)
        freshness = ReadConsistency(metadata.state, consensus.reads, consensus.status)
        files = FileApi(
            metadata, writer, space, self.mounts.recalling, geo.forwarding, geo.levels, self.log_space.check
        )
        return MountServices(
            metadata=metadata,
            mounts=self.mounts,
            orphans=self.orphans,
            reader=reader,
            files=files,
            space=space,
            freshness=freshness,
            pid_of=lambda stream: peer_of(stream).pid,
            tracing=self.tracing,
            strong=geo.strong,
            recent=geo.recent,
            partitions=PartitionAccess(hooks.partition_map, hooks.connect_mount, access.is_partition_open),
            auditing=access.auditing,
            maps=self.maps,
            data_certificate=peering.data_certificate,
        )


def _owns(state: State, group: int, segment: SegmentId) -> bool:
    """Return whether a group may remove a segment's shards. A new replica's empty state looks like the root group's."""
    return state.partitions.group.id == group and state.partitions.owns_segment(segment)


async def sole_owner() -> None:
    """Confirm the ownership of a log that is not in PostgreSQL, and so has no standby."""


def build_metadata(resources: NodeResources, hooks: Hooks, confirm_owner: Callable[[], Awaitable[None]]) -> Metadata:
    """Return the service through which all others read and change the state."""
    return Metadata(
        resources.consensus,
        resources.state,
        FileClock(),
        confirm_owner=confirm_owner,
        may_stall=lambda: resources.data_dir.reserve.is_short,
        is_awaited_remotely=hooks.is_awaited_remotely,
    )


def _build_mapper(resources: NodeResources, segments: Segments, cache: DiskCache) -> ReadMapper:
    group = resources.identity.group
    relative = bytes((group_directory(Path(), group) if group else Path()) / CACHE)
    caches = BucketCaches(bytes(resources.data_dir.path.absolute() / CACHE), relative, cache.may_have)
    return ReadMapper(resources.identity.node, segments, caches, TicketKeys(resources.peering.ticket_key))


def build_file_services(
    resources: NodeResources, hooks: Hooks, metadata: Metadata, access: Access, is_replica: Callable[[NodeId], bool]
) -> FileServices:
    """Construct the services without starting them."""
    identity, bricks, consensus, tracing = resources.identity, resources.bricks, resources.consensus, resources.tracing
    state, cache = resources.state, DiskCache(resources.data_dir.path / CACHE, resources.options.cache_bytes)
    segments = Segments(
        identity.volume,
        bricks,
        identity.protection,
        FrameCodec(resources.key, identity.compresses),
        owns=partial(_owns, state, identity.group),
        on_damage=hooks.on_damage,
        on_written=hooks.on_written,
        cache=cache if cache.limit else None,
    )
    space = SpaceTracker(
        bricks,
        identity.protection,
        state,
        resources.data_dir.space,
        lambda: consensus.pending_bytes,
        elsewhere=hooks.usage_elsewhere,
        may_rely_on_peers=hooks.may_rely_on_peers,
        on_report=hooks.on_space_report,
    )
    orphans = OrphanTracker(metadata, resources.peering.release_orphans)
    measures = MountMetricsAggregator(SystemClock(), resources.options.measure_s)
    mounts = Mounts(
        identity.volume,
        metadata,
        orphans,
        space,
        measures,
        resources.role,
        gate=access.gate,
        may_serve=hooks.may_serve,
        is_lag_bounded=resources.options.lag_target.is_bound,
        before_hello=hooks.before_hello,
        problems=hooks.problems,
        tracing=tracing.wanted,
    )
    offline_sessions = OfflineSessions(identity.node, metadata, consensus.status.silence_s, is_replica)
    traffic = BucketTraffic()
    opener = BucketOpener(identity.volume, traffic, partial(listed_partitions, state, identity.group))
    buckets = Buckets(metadata, partial(resources.bucket_guard.open, opener), check_new=access.check_new_bucket)
    reaper = Reaper(metadata, offline_sessions.holding)
    quorum_space = QuorumSpace(consensus, state, space, resources.peering.others.metadata_free)
    hooks.may_rely_on_peers.fill(quorum_space.is_expected)
    log_space = LogSpace(resources.data_dir.reserve, consensus, metadata, space, quorum_space, mounts.can_move)
    return FileServices(
        metadata,
        segments,
        space,
        offline_sessions,
        reaper,
        orphans,
        mounts,
        tracing,
        buckets,
        traffic,
        cache,
        log_space,
        _build_mapper(resources, segments, cache),
    )
