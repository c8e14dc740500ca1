"""Local services used by the peer RPC layer."""

from collections.abc import Awaitable, Callable

import attrs

from dwd.daemon.fork_guard import ForkGuard
from dwd.model.ids import BrickId
from dwd.partitions.replica import ReplicaService
from dwd.ports import Brick
from dwd.security.audit.logins import LoginMonitor
from dwd.servers.peer.geo import RegionServices
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.reaper import Reaper
from dwd.storage.maintenance.damage_reports import DamageReports
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.tracing import Tracing
from dwd.wire.peer_messages import FoundUnreferenced, JoinAccepted, JoinRequest, SweepBrick
from dwd.wire.region_messages import JoinRegion, RegionAccepted


@attrs.frozen
class LocalServices:
    """The local services that peers call, or that call peers."""

    consensus: Consensus
    metadata: Metadata
    reaper: Reaper
    orphans: OrphanTracker
    damage: DamageReports
    sweep: Callable[[SweepBrick | FoundUnreferenced], None]
    find_source: Callable[[BrickId], Brick | None]  # of any node; any thread may call it
    find_brick: Callable[[BrickId], Brick | None]  # local bricks only
    shard_directories: Callable[[], dict[BrickId, bytes]]  # likewise; any thread may call it
    join: Callable[[JoinRequest], Awaitable[JoinAccepted]]
    join_region: Callable[[JoinRegion], Awaitable[RegionAccepted]]
    region_services: RegionServices
    admin: Callable[[str, bytes], Awaitable[bytes]]
    begun: Callable[[], Awaitable[None]]  # called when the running node becomes a cluster member
    tracing: Tracing
    prepare_version: Callable[[int], Awaitable[None]]
    metadata_free: Callable[[], int]
    mount_server: Callable[[], RemoteMountServer]
    has_started: Callable[[], bool]  # the node has caught up with the log once, and serves
    forks: ForkGuard
    logins: LoginMonitor
    replica: ReplicaService
    are_groups_current: Callable[[], Awaitable[bool]]  # see `NodePki`

    @property
    def state(self) -> State:
        """The replicated metadata state."""
        return self.metadata.state
