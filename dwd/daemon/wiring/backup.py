"""Wiring of backups."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from dwd.cluster.users import Users
from dwd.codec.encryption import SecretKey
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.daemon.recovery.audit_copies import AuditSource
from dwd.daemon.recovery.suspended import Suspended
from dwd.daemon.store_copies import remove_copy
from dwd.daemon.volume_cuts import CutSource, remove_cuts, volume_cuts
from dwd.model.errors import BrickFault, NoSpace, NotServed
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.backup.core.public_keys import key_report
from dwd.operations.backup.core.source_protocol import CHECKPOINT_NAME, SOCKET_NAME
from dwd.operations.backup.source import BackupSource, Cuts
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.security.audit.core.arguments import recorded_arguments
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.server import ShowProgress, bind
from dwd.statemachine.schema import region_rows
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.unix_listener import open_listener
from dwd.wire.admin.backup import (
    AUDIT_BLOCKS,
    AUDIT_LOGS,
    BACKUP_CREATE,
    BACKUP_KEY,
    SUSPENDED_LS,
    SUSPENDED_RESUME,
    SUSPENDED_RM,
    BackupCreateReport,
    BackupCreateRequest,
    BackupKeyReport,
    BackupKeyRequest,
)


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    peering: Peering,
    metadata: Metadata,
    segments: Segments,
    views: ReadViews,
    garbage: GarbageCollector,
    compactor: Compactor,
    mounts: Mounts,
    trail: AuditTrail,
    groups: Groups,
    cut_source: CutSource,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    group_data = GroupData(metadata, groups)
    checkpoint = data_dir.store.with_name(CHECKPOINT_NAME)
    source = BackupSource(
        metadata,
        segments,
        views,
        garbage.holds,
        group_data,
        partial(_prepare, peering, metadata, compactor, mounts, group_data),
        partial(volume_cuts, cut_source, groups, checkpoint, "a backup", pause=True),
        partial(_offer, data_dir, metadata),
        SystemClock(),
    )
    remove_cuts(checkpoint, checkpoint.with_name(SOCKET_NAME))

    async def create(request: BackupCreateRequest, show: ShowProgress) -> BackupCreateReport:
        return await source.serve(show, recorded_arguments(request)["target"])

    async def key(_: BackupKeyRequest, __: ShowProgress) -> BackupKeyReport:
        return key_report(source.public_keys())

    audit = AuditSource(data_dir, locations, volume_key, peering, metadata, trail)
    blocks = bind(AUDIT_BLOCKS, lambda request, _: audit.blocks(request))
    return Feature(
        commands=(
            bind(BACKUP_CREATE, create),
            bind(BACKUP_KEY, key),
            bind(AUDIT_LOGS, lambda _, __: audit.of_cluster()),
            blocks,
        ),
        peer_commands=(bind(AUDIT_LOGS, lambda _, __: audit.of_node()), blocks),
        monitoring=MonitoringSource(source.symptoms, source.readings, source.rows),
    )


def connect_suspended(locations: BrickLocations, metadata: Metadata, users: Users, trail: AuditTrail) -> Feature:
    """Return the commands and reports for what a restore has suspended."""
    suspended = Suspended(locations, metadata, users, trail)
    return Feature(
        commands=(
            bind(SUSPENDED_LS, lambda _, __: suspended.show()),
            bind(SUSPENDED_RESUME, lambda request, _: suspended.resume(request)),
            bind(SUSPENDED_RM, lambda request, _: suspended.remove(request)),
        ),
        monitoring=MonitoringSource(suspended.symptoms, suspended.readings, suspended.rows),
    )


async def _prepare(
    peering: Peering, metadata: Metadata, compactor: Compactor, mounts: Mounts, group_data: GroupData
) -> list[str]:
    if peering.is_witness:
        raise NotServed("this node is a witness and stores no data; run the backup on another node")
    await mounts.loaded.wait()
    state = metadata.state
    if any(region.witness and region.id == state.volume.region for region in region_rows.regions(state)):
        raise NotServed("this region is a witness and stores no data; run the backup in another region")
    unresponsive = await mounts.flush()
    # Inline data would otherwise be sent twice: now as rows, and in the next backup as a segment.
    with suppress(NoSpace, BrickFault):  # it is then backed up inline
        await compactor.pack_inline()
    return [*unresponsive, *(label for label in await group_data.flush(pack=True) if label not in unresponsive)]


@asynccontextmanager
async def _offer(data_dir: DataDirectory, metadata: Metadata, cuts: Cuts) -> AsyncIterator[trio.SocketListener]:
    """Write a checkpoint, and listen on a socket to which only the daemon's user and root can connect."""
    try:
        await cuts.write_root()
        await metadata.barrier()
        async with open_listener(data_dir.store.parent, SOCKET_NAME) as listener:
            yield listener
    finally:
        remove_copy(data_dir.store.with_name(CHECKPOINT_NAME), data_dir.store.with_name(SOCKET_NAME))
