"""Wiring of the service level objectives."""

import time
import zlib
from functools import cache, partial
from pathlib import Path

from dwd.daemon.config import ServeOptions
from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.model.tiers import Tier
from dwd.model.units import NS_PER_S
from dwd.monitoring.health import Health
from dwd.monitoring.readiness import has_leader, has_storage
from dwd.monitoring.slo.commands import SloCommands
from dwd.monitoring.slo.core.samples import Cause, Moment
from dwd.monitoring.slo.io.history_file import HistoryFile
from dwd.monitoring.slo.monitor import SloMonitor
from dwd.monitoring.slo.settings import SloSettings
from dwd.monitoring.slo.store import HistoryStore
from dwd.monitoring.slo.tracker import Tracker
from dwd.monitoring.sources import MonitoringSource
from dwd.monitoring.status import StatusService
from dwd.servers.admin.server import bind
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import SLO_HISTORY, DataDirectory
from dwd.system.host.wall_clock import BootClock, SystemClock
from dwd.wire import health
from dwd.wire.admin import slo as commands_slo


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    options: ServeOptions,
    peering: Peering,
    metadata: Metadata,
    mounts: Mounts,
    status_service: StatusService,
    node_health: Health,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    identity = locations.identity
    store = HistoryStore(HistoryFile(data_dir.path / SLO_HISTORY))
    store.load()
    settings = SloSettings(metadata, store, options.tier or Tier.INDIVIDUAL)
    tracker = Tracker(
        store=store,
        now=_now,
        probe=partial(_probe, mounts, status_service, node_health),
        take_requests=mounts.measures.take_requests,
        latency_ms=lambda: settings.objectives().latency_ms,
        loaded=mounts.loaded,
    )
    commands = SloCommands(
        node=identity.node,
        volume=identity.volume.hex(),
        metadata=metadata,
        tracker=tracker,
        settings=settings,
        call_node=peering.others.run_on_node,
    )
    monitor = SloMonitor(tracker, settings.objectives)

    async def track() -> None:
        if not peering.is_witness:  # a witness serves no files
            await tracker.run()

    return Feature(
        commands=(
            bind(commands_slo.SLO_STATUS, lambda request, _: commands.status(request)),
            bind(commands_slo.SLO_SET, lambda request, _: settings.set(request)),
            bind(commands_slo.SLO_REPORT, lambda request, _: commands.report(request)),
        ),
        peer_commands=(bind(commands_slo.NODE_SLO, lambda request, _: commands.of_node(request)),),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows, budgets=monitor.budgets),
        early_tasks=(track,),
        before_stop=(tracker.finish,),
    )


def _probe(mounts: Mounts, status_service: StatusService, node_health: Health) -> Cause:
    """Return why the node cannot serve. It reads only state in memory, so it wakes no disk and no other node."""
    is_active = node_health.was_active
    if not mounts.loaded.is_set():
        return Cause.STARTING
    if not has_leader(status_service):
        return Cause.NO_LEADER
    if (
        not has_storage(status_service)
        or is_active(health.BUCKET_UNAVAILABLE)
        or is_active(health.DATABASE_UNAVAILABLE)
    ):
        return Cause.NO_STORAGE
    return Cause.NONE


def _now() -> Moment:
    return Moment(SystemClock().now_ns() / NS_PER_S, BootClock().now_ns() / NS_PER_S, _boot())


@cache
def _boot() -> int:
    """Return a number that identifies this boot, or only this process if the kernel does not report it."""
    try:
        return zlib.crc32(Path("/proc/sys/kernel/random/boot_id").read_bytes())
    except OSError:
        return zlib.crc32(str(time.time_ns()).encode())
