"""Local services used by the peer RPC layer."""

from collections.abc import Awaitable, Callable

import attrs

from dwd.gateways.region_serving import RegionServices
from dwd.model.ids import BrickId
from dwd.namespace.state import State
from dwd.ports import Brick
from dwd.services.consensus.consensus import Consensus
from dwd.services.files.orphans import Orphanage
from dwd.services.files.reaping import Reaper
from dwd.services.metadata.metadata import Metadata
from dwd.services.upkeep.damage_reports import DamageReports
from dwd.services.watch.tracing import Tracing
from dwd.wire.peer_messages import JoinAccepted, JoinRequest
from dwd.wire.region_messages import JoinRegion, RegionAccepted


@attrs.frozen
class Ours:
    """The local services that peers call, or that call peers."""

    consensus: Consensus
    metadata: Metadata
    reaper: Reaper
    orphans: Orphanage
    damage: DamageReports
    find_brick: Callable[[BrickId], Brick | None]  # local bricks only
    join: Callable[[JoinRequest], Awaitable[JoinAccepted]]
    join_region: Callable[[JoinRegion], Awaitable[RegionAccepted]]
    region_services: RegionServices
    admin: Callable[[str, bytes], Awaitable[bytes]]
    begun: Callable[[], Awaitable[None]]  # called when the running node becomes a cluster member
    tracing: Tracing

    @property
    def state(self) -> State:
        """The replicated metadata state."""
        return self.metadata.state
