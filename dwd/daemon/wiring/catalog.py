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
from dwd.daemon.feature import Feature, FeatureContext
from dwd.daemon.volume_cuts import remove_cuts, volume_cuts
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.group_data import GroupData
from dwd.servers.admin.server import bind
from dwd.system.host.data_dir import AUDIT
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.catalog import SQL, USAGE

_CHECKPOINT_NAME: Final = "catalog.db"  # next to the state store, and encrypted like it


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    checkpoint = context.data_dir.store.with_name(_CHECKPOINT_NAME).absolute()
    remove_cuts(checkpoint)
    projections = Projections(partial(_build, context, checkpoint), SystemClock())
    commands = CatalogCommands(projections, context.audit, partial(_flush, context), run_query)
    monitor = CatalogMonitor(projections, commands)
    return Feature(
        commands=(bind(SQL, commands.sql), bind(USAGE, commands.usage)),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(projections.run,),
    )


async def _flush(context: FeatureContext) -> list[str]:
    unresponsive = await context.files.mounts.flush()
    in_groups = await GroupData(context.metadata, context.groups).flush(pack=False)
    return [*unresponsive, *(label for label in in_groups if label not in unresponsive)]


async def _build(
    context: FeatureContext, checkpoint: Path, advance: Callable[[Advanced], None]
) -> tuple[MemoryFile, Built]:
    identity, file = context.locations.identity, MemoryFile()
    await context.audit.flush()
    bricks = context.admin.status_service.bricks()
    job = BuildJob(
        descriptor=file.descriptor,
        checkpoint=os.fsencode(checkpoint),
        audit=os.fsencode(context.data_dir.path.absolute() / AUDIT),
        volume=identity.volume,
        key=None if context.key is None else context.key.secret,
        protection=identity.protection.name,
        bricks={brick.id: BrickFacts(brick.path, brick.state, brick.total, brick.free) for brick in bricks},
        bytes_max=projection_bytes_max(),
    )
    try:
        async with volume_cuts(context, checkpoint, "a query", pause=False) as cuts:
            await cuts.write_root()
            return file, await run_build(job, advance, cuts.fetch)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(remove_cuts, checkpoint)
