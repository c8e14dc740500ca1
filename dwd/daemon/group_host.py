"""The processes, files and sockets of a node's groups, as its root daemon sees them."""

import os
import shutil
from pathlib import Path

import attrs
import trio
from msgspec.structs import fields, replace

from dwd.codec.volume_identity import BrickLocation
from dwd.daemon.feature import FeatureContext
from dwd.daemon.peering import Peering
from dwd.host.data_dir import group_folder, stored_groups
from dwd.metastore.checkpoints import checkpoint_folder
from dwd.metastore.mirror import MirrorDirectory
from dwd.model.errors import StoreFailed
from dwd.model.ids import NodeId
from dwd.net.group_sockets import GROUP_SOCKETS, connect_local
from dwd.partitions.core import directory
from dwd.partitions.groups import Groups
from dwd.partitions.io.process import ChildGroup
from dwd.partitions.lost_replica import former_term
from dwd.ports import ByteStream
from dwd.wire.group_messages import GroupOptions, GroupSettings, GroupStart
from dwd.wire.peer_messages import Purpose


async def dial_replica(
    data: Path, own: NodeId, peering: Peering, group: int, node: NodeId, purpose: Purpose
) -> ByteStream:
    """Connect to a socket of a replica on this or another node. Raises DwError."""
    if node != own:
        return await peering.dial_group(group, node, purpose)
    path = group_folder(data, group) / GROUP_SOCKETS[purpose]
    return connect_local(path, f"the process of group {group} on node {node}")


@attrs.frozen
class NodeGroupHost:
    """The `GroupHost` implementation."""

    _context: FeatureContext
    _groups: Groups

    def generation(self) -> object:
        """Return what a group process reads only at its start."""
        identity, state = self._context.places.identity, self._context.metadata.state
        directories = [record.uuid for one in identity.bricks if (record := state.find_brick(one.id)) is not None]
        # A new cluster version reaches all nodes at once, so a restart would leave no group a quorum.
        return replace(identity, version=0, key=None), directories, self._context.peering.settings is not None

    def settings(self, group: int) -> GroupSettings:
        """Return a group's current settings."""
        peering, pacer = self._context.peering, self._context.admin.pacer
        replicas = self._groups.placements()[group].running
        return GroupSettings(replicas, *peering.shared_with_groups(), pacer.budget, pacer.sharers())

    def start_message(self, group: int) -> GroupStart:
        """Return what a group's process is started with."""
        context, placement = self._context, self._groups.placements()[group]
        identity, state = context.places.identity, context.metadata.state
        bricks = tuple(BrickLocation(one.id, str(context.places.path(one.id).absolute())) for one in identity.bricks)
        founds = not placement.founded and placement.replicas[:1] == (identity.node,)
        return GroupStart(
            os.fsencode(group_folder(context.folder.path.absolute(), group)),
            replace(identity, bricks=bricks, group=group),
            None if context.key is None else context.key.secret,
            GroupOptions(**{one.name: getattr(context.options, one.name) for one in fields(GroupOptions)}),
            self.settings(group),
            state.volume.seed,
            directory.configuration(state, context.consensus.applied, group, placement.replicas) if founds else None,
        )

    async def start(self, message: GroupStart) -> ChildGroup:
        """Start a process. Raises Fault."""
        group = message.identity.group
        is_stored = await trio.Path(os.fsdecode(message.folder), "identity").exists()
        if self._groups.placements()[group].founded and not is_stored:
            message = replace(message, former_term=await former_term(self._groups, group))
        return await ChildGroup.start(message)

    async def stored(self) -> set[int]:
        """Return the groups that have a data directory on this node."""
        return await trio.to_thread.run_sync(stored_groups, self._context.folder.path)

    async def remove(self, group: int) -> None:
        """Delete a group's mirrors and checkpoints, and then its data directory. Raises StoreFailed."""
        places = self._context.places
        bricks = [places.path(one.id) for one in places.identity.bricks if one.id in self._context.segments.bricks]
        copies = [
            path for one in bricks for path in (MirrorDirectory.of(one, group).path, checkpoint_folder(one, group))
        ]
        await trio.to_thread.run_sync(_remove_all, [*copies, group_folder(self._context.folder.path, group)])


def _remove_all(folders: list[Path]) -> None:
    for folder in folders:
        try:
            shutil.rmtree(folder)
        except FileNotFoundError:
            continue
        except OSError as error:
            raise StoreFailed(f"{folder}: {error.strerror}") from error
