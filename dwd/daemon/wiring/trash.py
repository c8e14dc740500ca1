"""Wiring of the trash."""

from collections.abc import Sequence

import msgspec

from dwd.daemon.feature import Feature, served_commands
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.trash.commands import TrashCommands
from dwd.operations.trash.group_trash import GroupTrash
from dwd.operations.trash.recount import TrashRecounter
from dwd.partitions.fan_out import FanOut
from dwd.partitions.groups import Groups
from dwd.partitions.paths import PartitionPaths
from dwd.servers.admin.server import bind
from dwd.servers.admin.services import ClusterServices
from dwd.servers.mount.services import MountServices
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ShowProgress
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.admin.trash import GROUP_TRASH, TRASH_EMPTY, TRASH_LS, TRASH_RESTORE, TRASH_SET, TRASH_STATUS


def connect(
    metadata: Metadata,
    garbage: GarbageCollector,
    files: MountServices,
    services: ClusterServices,
    groups: Groups,
    partition_paths: PartitionPaths,
    clock: GuardedClock,
    features: Sequence[Feature],
) -> Feature:
    """Return the feature of the root group. A restore runs commands of `features`."""

    async def run_command(show: ShowProgress, definition: AnyAdminCommand, request: Request) -> object:
        handlers = {command.definition.name: command for command in served_commands(features, services)}
        return await handlers[definition.name].perform(msgspec.Raw(msgspec.msgpack.encode(request)), show)

    own = _own(metadata, garbage, files.space, clock)
    trash = TrashCommands(
        metadata=metadata,
        mounts=files.mounts,
        files=files.files,
        reader=files.reader,
        space=files.space,
        clock=SystemClock(),
        fan_out=FanOut(metadata, groups, partition_paths),
        own=own,
        run_command=run_command,
    )
    return Feature(
        commands=(
            bind(TRASH_SET, lambda request, _: trash.put(request)),
            bind(TRASH_STATUS, lambda _, __: trash.status()),
            bind(TRASH_LS, trash.show),
            bind(TRASH_RESTORE, trash.restore),
            bind(TRASH_EMPTY, trash.empty),
        ),
        monitoring=MonitoringSource(own.symptoms, trash.readings),
        leader_tasks=(own.run, TrashRecounter(metadata, files.space).run),
    )


def connect_group(metadata: Metadata, garbage: GarbageCollector, space: SpaceTracker, clock: GuardedClock) -> Feature:
    """Return the feature of another group."""
    own = _own(metadata, garbage, space, clock)
    return Feature(
        commands=(bind(GROUP_TRASH, lambda request, _: own.handle(request)),),
        monitoring=MonitoringSource(own.symptoms),
        leader_tasks=(own.run, TrashRecounter(metadata, space).run),
    )


def _own(metadata: Metadata, garbage: GarbageCollector, space: SpaceTracker, clock: GuardedClock) -> GroupTrash:
    return GroupTrash(metadata, space, garbage, clock)
