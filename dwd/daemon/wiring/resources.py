"""What a node opens before it builds its services."""

from collections.abc import Mapping

import attrs

from dwd.codec.encryption import SecretKey
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.config import ServeOptions
from dwd.daemon.peering import Peering
from dwd.daemon.recovery.bucket_guard import BucketGuard
from dwd.model.ids import BrickId
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.role import NodeRole
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.loader import OpenMetadata
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.tracing import Tracing


@attrs.frozen
class NodeResources:
    """The open resources and settings on which the services are built."""

    data_dir: DataDirectory
    locations: BrickLocations
    local_bricks: Mapping[BrickId, BrickDirectory]  # open bricks
    bricks: Bricks
    opened: OpenMetadata
    options: ServeOptions
    peering: Peering
    consensus: Consensus
    state: State
    tracing: Tracing
    bucket_guard: BucketGuard

    @property
    def identity(self) -> VolumeIdentity:
        """The identity of the volume and this node."""
        return self.locations.identity

    @property
    def key(self) -> SecretKey | None:
        """The volume key, if the volume is encrypted."""
        return key_of(self.identity.volume)

    @property
    def role(self) -> NodeRole:
        """This node's role in its Raft group."""
        return NodeRole(self.identity.node, lambda: self.consensus.leads, lambda: self.consensus.alone)
