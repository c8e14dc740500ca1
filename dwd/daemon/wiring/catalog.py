"""Wiring of SQL queries over the catalog."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.catalog.commands import CatalogCommands
from dwd.catalog.core.messages import Advanced, BrickFacts, BuildJob, Built
from dwd.catalog.io.processes import MemoryFile, projection_bytes_max, run_build, run_query
from dwd.catalog.monitor import CatalogMonitor
from dwd.catalog.projections import Projections
from dwd.codec.encryption import SecretKey
from dwd.daemon.feature import Feature
from dwd.daemon.volume_cuts import CutSource, remove_cuts, volume_cuts
from dwd.monitoring.sources import MonitoringSource
from dwd.monitoring.status import StatusService
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.security.audit.trail import AuditTrail
from dwd.servers.admin.server import bind
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import AUDIT, DataDirectory
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.catalog import SQL, USAGE

_CHECKPOINT_NAME: Final = "catalog.db"  # next to the state store, and encrypted like it


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    metadata: Metadata,
    mounts: Mounts,
    status_service: StatusService,
    trail: AuditTrail,
    groups: Groups,
    cut_source: CutSource,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    checkpoint = data_dir.store.with_name(_CHECKPOINT_NAME).absolute()
    remove_cuts(checkpoint)
    projections = Projections(
        partial(_build, data_dir, locations, volume_key, status_service, trail, groups, cut_source, checkpoint),
        SystemClock(),
    )
    commands = CatalogCommands(projections, trail, partial(_flush, metadata, mounts, groups), run_query)
    monitor = CatalogMonitor(projections, commands)
    return Feature(
        commands=(bind(SQL, commands.sql), bind(USAGE, commands.usage)),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(projections.run,),
    )


async def _flush(metadata: Metadata, mounts: Mounts, groups: Groups) -> list[str]:
    unresponsive = await mounts.flush()
    in_groups = await GroupData(metadata, groups).flush(pack=False)
    return [*unresponsive, *(label for label in in_groups if label not in unresponsive)]


async def _build(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    status_service: StatusService,
    trail: AuditTrail,
    groups: Groups,
    cut_source: CutSource,
    checkpoint: Path,
    advance: Callable[[Advanced], None],
    with_segments: bool,  # noqa: FBT001 - a callback
) -> tuple[MemoryFile, Built]:
    identity, file = locations.identity, MemoryFile()
    await trail.flush()
    bricks = status_service.bricks()
    job = BuildJob(
        descriptor=file.descriptor,
        checkpoint=os.fsencode(checkpoint),
        audit=os.fsencode(data_dir.path.absolute() / AUDIT),
        volume=identity.volume,
        key=None if volume_key is None else volume_key.secret,
        protection=identity.protection.name,
        bricks={brick.id: BrickFacts(brick.path, brick.state, brick.total, brick.free) for brick in bricks},
        bytes_max=projection_bytes_max(),
        with_segments=with_segments,
    )
    try:
        async with volume_cuts(cut_source, groups, checkpoint, "a query", pause=False) as cuts:
            await cuts.write_root()
            return file, await run_build(job, advance, cuts.fetch)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(remove_cuts, checkpoint)
