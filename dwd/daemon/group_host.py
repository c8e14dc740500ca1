"""The processes, files and sockets of a node's groups, as its root daemon sees them."""

import os
import shutil
from pathlib import Path

import attrs
import trio
from msgspec.structs import fields, replace

from dwd.codec.encryption import SecretKey
from dwd.codec.volume_identity import BrickLocation
from dwd.daemon.config import ServeOptions
from dwd.daemon.peering import Peering
from dwd.model.errors import StoreFailed
from dwd.model.ids import NodeId
from dwd.partitions.core import directory
from dwd.partitions.groups import Groups
from dwd.partitions.io.process import ChildGroup
from dwd.partitions.lost_replica import former_term
from dwd.ports import ByteStream
from dwd.security.audit.mount_access import MountAuditing
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metastore.checkpoints import checkpoint_directory
from dwd.storage.metastore.mirror import MirrorDirectory
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory, group_directory, stored_groups
from dwd.system.net.group_sockets import GROUP_SOCKETS, connect_local
from dwd.wire.group_messages import GroupOptions, GroupSettings, GroupStart
from dwd.wire.peer_messages import Purpose


async def dial_replica(
    data: Path, own: NodeId, peering: Peering, group: int, node: NodeId, purpose: Purpose
) -> ByteStream:
    """Connect to a socket of a replica on this or another node. Raises DwError."""
    if node != own:
        return await peering.dial_group(group, node, purpose)
    path = group_directory(data, group) / GROUP_SOCKETS[purpose]
    return connect_local(path, f"the process of group {group} on node {node}")


@attrs.frozen
class NodeGroupHost:
    """The `GroupHost` implementation."""

    _data_dir: DataDirectory
    _locations: BrickLocations
    _options: ServeOptions
    _volume_key: SecretKey | None
    _peering: Peering
    _consensus: Consensus
    _metadata: Metadata
    _segments: Segments
    _auditing: MountAuditing
    _throttle: BackgroundThrottle
    _groups: Groups

    def generation(self) -> object:
        """Return what a group process reads only at its start."""
        identity, state = self._locations.identity, self._metadata.state
        directories = [record.uuid for brick in identity.bricks if (record := state.find_brick(brick.id)) is not None]
        # A new cluster version reaches all nodes at once, so a restart would leave no group a quorum.
        return replace(identity, version=0, key=None), directories, self._peering.settings is not None

    def settings(self, group: int) -> GroupSettings:
        """Return a group's current settings."""
        peering, throttle = self._peering, self._throttle
        replicas = self._groups.placements()[group].running
        audit = self._auditing.policy
        return GroupSettings(replicas, *peering.shared_with_groups(), throttle.budget, throttle.sharers(), audit)

    def start_message(self, group: int) -> GroupStart:
        """Return what a group's process is started with."""
        placement = self._groups.placements()[group]
        identity, state = self._locations.identity, self._metadata.state
        bricks = tuple(
            BrickLocation(brick.id, str(self._locations.path(brick.id).absolute())) for brick in identity.bricks
        )
        founds = not placement.founded and placement.replicas[:1] == (identity.node,)
        return GroupStart(
            os.fsencode(group_directory(self._data_dir.path.absolute(), group)),
            replace(identity, bricks=bricks, group=group),
            None if self._volume_key is None else self._volume_key.secret,
            GroupOptions(**{field.name: getattr(self._options, field.name) for field in fields(GroupOptions)}),
            self.settings(group),
            state.volume.seed,
            directory.configuration(state, self._consensus.applied, group, placement.replicas) if founds else None,
        )

    async def start(self, message: GroupStart) -> ChildGroup:
        """Start a process. Raises Fault."""
        group = message.identity.group
        is_stored = await trio.Path(os.fsdecode(message.directory), "identity").exists()
        if self._groups.placements()[group].founded and not is_stored:
            message = replace(message, former_term=await former_term(self._groups, group))
        return await ChildGroup.start(message)

    async def stored(self) -> set[int]:
        """Return the groups that have a data directory on this node."""
        return await trio.to_thread.run_sync(stored_groups, self._data_dir.path)

    async def remove(self, group: int) -> None:
        """Delete a group's mirrors and checkpoints, and then its data directory. Raises StoreFailed."""
        locations = self._locations
        bricks = [locations.path(brick.id) for brick in locations.identity.bricks if brick.id in self._segments.bricks]
        copies = [
            path
            for brick in bricks
            for path in (MirrorDirectory.of(brick, group).path, checkpoint_directory(brick, group))
        ]
        await trio.to_thread.run_sync(_remove_all, [*copies, group_directory(self._data_dir.path, group)])


def _remove_all(directories: list[Path]) -> None:
    for path in directories:
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            continue
        except OSError as error:
            raise StoreFailed(f"{path}: {error.strerror}") from error
