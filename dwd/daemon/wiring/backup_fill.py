"""Wiring of `dwd backup fill`."""

from typing import cast

import msgspec

from dwd.daemon.feature import Feature
from dwd.daemon.recovery.filling import GroupFiller, VolumeFiller
from dwd.daemon.wiring.maintenance import MaintenanceServices
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.groups import Groups
from dwd.servers.admin.leader_proxy import routed
from dwd.servers.admin.server import bind
from dwd.servers.admin.services import ClusterServices
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.admin import backup_fill as commands


def connect_group(
    consensus: Consensus, metadata: Metadata, segments: Segments, maintenance: MaintenanceServices
) -> Feature:
    """Return the command that the leader of each group serves."""
    filler = GroupFiller(consensus, metadata, segments, maintenance.claims, maintenance.healer.wake)
    return Feature(commands=(bind(commands.FILL_IN_GROUP, lambda request, _: filler.fill(request)),))


def connect(
    consensus: Consensus,
    metadata: Metadata,
    segments: Segments,
    maintenance: MaintenanceServices,
    cluster: ClusterServices,
    groups: Groups,
) -> Feature:
    """Return the feature of the root group."""
    (in_group,) = connect_group(consensus, metadata, segments, maintenance).commands

    async def fill_in_root(request: commands.FillRequest) -> commands.FillReport:
        arguments = msgspec.Raw(msgspec.msgpack.encode(request))
        return cast("commands.FillReport", await routed(cluster, in_group).perform(arguments, lambda _: None))

    filler = VolumeFiller(metadata, groups, fill_in_root)
    return Feature(
        commands=(
            in_group,
            bind(commands.UNFILLED, lambda request, _: filler.unfilled(request)),
            bind(commands.FILL_SEGMENTS, lambda request, _: filler.fill(request)),
            bind(commands.END_FILL, lambda _, __: filler.end()),
        ),
        monitoring=MonitoringSource(rows=filler.rows),
    )
