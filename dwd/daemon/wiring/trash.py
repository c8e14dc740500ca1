"""Wiring of the trash."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.trash.commands import TrashCommands
from dwd.operations.trash.group_trash import GroupTrash
from dwd.partitions.fan_out import FanOut
from dwd.servers.admin.server import bind
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.trash import GROUP_TRASH, TRASH_EMPTY, TRASH_LS, TRASH_RESTORE, TRASH_SET, TRASH_STATUS


def connect(context: FeatureContext) -> Feature:
    """Return the feature of the root group."""
    files, own = context.files, _own(context)
    trash = TrashCommands(
        metadata=context.metadata,
        mounts=files.mounts,
        files=files.files,
        reader=files.reader,
        space=files.space,
        clock=SystemClock(),
        fan_out=FanOut(context.metadata, context.groups, context.paths),
        own=own,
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
        leader_tasks=(own.run,),
    )


def connect_group(context: FeatureContext) -> Feature:
    """Return the feature of another group."""
    own = _own(context)
    return Feature(
        commands=(bind(GROUP_TRASH, lambda request, _: own.handle(request)),),
        monitoring=MonitoringSource(own.symptoms),
        leader_tasks=(own.run,),
    )


def _own(context: FeatureContext) -> GroupTrash:
    return GroupTrash(context.metadata, context.files.space, context.garbage, SystemClock())
