"""Wiring of anomaly detection, and the file that keeps its baselines."""

import logging
import time
from pathlib import Path
from typing import Final

import msgspec
import trio

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.daemon.feature import Feature
from dwd.model.errors import CorruptIdentity, FormatTooNew
from dwd.monitoring.anomaly.core.baseline import HOUR_S, Baseline
from dwd.monitoring.anomaly.monitor import AnomalyMonitor
from dwd.monitoring.anomaly.pinning import AnomalyResponder
from dwd.monitoring.history import SAMPLE_S
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import bind
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import BASELINES, DataDirectory
from dwd.system.host.durable_files import read_small, replace_file
from dwd.system.runtime.background import run_periodic
from dwd.wire.admin import anomalies as commands
from dwd.wire.admin.group_statistics import GroupStatistics

_MAGIC: Final = b"dwfs-bas"
_VERSION: Final = 1
_decoder: Final = msgspec.msgpack.Decoder(tuple[dict[str, Baseline]])

_log = logging.getLogger("dwd.monitoring")


def encode_baselines(baselines: dict[str, Baseline]) -> bytes:
    """Return the content of DATA/baselines."""
    return seal_value(_MAGIC, _VERSION, (baselines,))


def _load(path: Path) -> dict[str, Baseline]:
    try:
        return unseal_value(read_small(path), _MAGIC, _VERSION, _decoder)[0]
    except FileNotFoundError:
        return {}
    except (OSError, CorruptIdentity, FormatTooNew) as error:
        _log.warning("%s cannot be read, so the baselines for anomalies are learned again: %s", path, error)
        return {}


def connect(
    data_dir: DataDirectory,
    consensus: Consensus,
    metadata: Metadata,
    mounts: Mounts,
    clock: GuardedClock,
    group_statistics: dict[int, GroupStatistics],
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    path = data_dir.path / BASELINES
    monitor = AnomalyMonitor(metadata.state, mounts.measures, time.time)
    monitor.restore(_load(path))
    responder = AnomalyResponder(metadata, monitor, clock)
    consensus.on_applied.append(monitor.applied)
    consensus.on_replaced.append(monitor.replaced)

    async def save() -> None:
        baselines = {kind.name: series.baseline for kind, series in monitor.series.items() if series.baseline.hours}
        try:
            if baselines:
                await trio.to_thread.run_sync(replace_file, path, encode_baselines(baselines))
        except OSError as error:
            _log.warning("cannot save the baselines for anomalies in %s: %s", path, error.strerror)

    async def sample() -> None:
        saved = trio.current_time()

        async def step() -> None:
            nonlocal saved
            monitor.add_groups(
                {group: statistics.changes for group, statistics in group_statistics.items() if statistics.changes}
            )
            monitor.sample()
            if trio.current_time() - saved >= HOUR_S:
                saved = trio.current_time()
                await save()

        await run_periodic("anomaly-sample", SAMPLE_S, step)

    async def respond() -> None:
        await run_periodic("anomaly-response", SAMPLE_S, lambda: responder.respond(is_leader=consensus.leads))

    return Feature(
        commands=(
            bind(commands.ANOMALY_STATUS, lambda _, __: responder.status()),
            bind(commands.ANOMALY_SET, lambda request, _: responder.configure(request)),
            bind(commands.ANOMALY_UNPIN, lambda request, _: responder.unpin(request)),
        ),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(sample, respond),
        at_stop=(save,),
    )
