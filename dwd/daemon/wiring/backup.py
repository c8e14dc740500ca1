"""Wiring of backups."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.recovery.audit_copies import AuditSource
from dwd.daemon.recovery.suspended import Suspended
from dwd.daemon.store_copies import remove_copy
from dwd.daemon.volume_cuts import remove_cuts, volume_cuts
from dwd.model.errors import BrickFault, NoSpace, NotServed
from dwd.monitoring.sources import MonitoringSource
from dwd.operations.backup.core.public_keys import key_report
from dwd.operations.backup.core.source_protocol import CHECKPOINT_NAME, SOCKET_NAME
from dwd.operations.backup.source import BackupSource, Cuts
from dwd.partitions.group_data import GroupData
from dwd.security.audit.core.arguments import recorded_arguments
from dwd.servers.admin.server import ShowProgress, bind
from dwd.statemachine.schema import region_rows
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


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    groups = GroupData(context.metadata, context.groups)
    checkpoint = context.data_dir.store.with_name(CHECKPOINT_NAME)
    source = BackupSource(
        context.metadata,
        context.segments,
        context.views,
        context.garbage.holds,
        groups,
        partial(_prepare, context, groups),
        partial(volume_cuts, context, checkpoint, "a backup", pause=True),
        partial(_offer, context),
        SystemClock(),
    )
    remove_cuts(checkpoint, checkpoint.with_name(SOCKET_NAME))

    async def create(request: BackupCreateRequest, show: ShowProgress) -> BackupCreateReport:
        return await source.serve(show, recorded_arguments(request)["target"])

    async def key(_: BackupKeyRequest, __: ShowProgress) -> BackupKeyReport:
        return key_report(source.public_keys())

    audit = AuditSource(context)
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


def connect_suspended(context: FeatureContext) -> Feature:
    """Return the commands and reports for what a restore has suspended."""
    suspended = Suspended(context)
    return Feature(
        commands=(
            bind(SUSPENDED_LS, lambda _, __: suspended.show()),
            bind(SUSPENDED_RESUME, lambda request, _: suspended.resume(request)),
            bind(SUSPENDED_RM, lambda request, _: suspended.remove(request)),
        ),
        monitoring=MonitoringSource(suspended.symptoms, suspended.readings, suspended.rows),
    )


async def _prepare(context: FeatureContext, groups: GroupData) -> list[str]:
    if context.peering.is_witness:
        raise NotServed("this node is a witness and stores no data; run the backup on another node")
    await context.files.mounts.loaded.wait()
    state = context.metadata.state
    if any(region.witness and region.id == state.volume.region for region in region_rows.regions(state)):
        raise NotServed("this region is a witness and stores no data; run the backup in another region")
    unresponsive = await context.files.mounts.flush()
    # Inline data would otherwise be sent twice: now as rows, and in the next backup as a segment.
    with suppress(NoSpace, BrickFault):  # it is then backed up inline
        await context.compactor.pack_inline()
    return [*unresponsive, *(label for label in await groups.flush(pack=True) if label not in unresponsive)]


@asynccontextmanager
async def _offer(context: FeatureContext, cuts: Cuts) -> AsyncIterator[trio.SocketListener]:
    """Write a checkpoint, and listen on a socket to which only the daemon's user and root can connect."""
    data_dir = context.data_dir
    try:
        await cuts.write_root()
        await context.metadata.barrier()
        async with open_listener(data_dir.store.parent, SOCKET_NAME) as listener:
            yield listener
    finally:
        remove_copy(data_dir.store.with_name(CHECKPOINT_NAME), data_dir.store.with_name(SOCKET_NAME))
