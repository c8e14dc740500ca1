"""Wiring of anomaly detection, and the file that keeps its baselines."""

import logging
import time
from pathlib import Path
from typing import Final

import msgspec
import trio

from dwd.anomaly.core.baseline import HOUR_S, Baseline
from dwd.anomaly.monitor import AnomalyMonitor
from dwd.anomaly.pinning import AnomalyResponder
from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.daemon.feature import Feature, FeatureContext
from dwd.gateways.admin.server import serve_verb
from dwd.host.data_dir import BASELINES
from dwd.host.durable_files import read_small, replace_file
from dwd.model.errors import CorruptIdentity, FormatTooNew
from dwd.monitoring.history import SAMPLE_S
from dwd.monitoring.sources import MonitoringSource
from dwd.runtime.aligned_ticks import next_beat
from dwd.wire.admin import anomalies as verbs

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


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    path, consensus = context.folder.path / BASELINES, context.consensus
    monitor = AnomalyMonitor(context.metadata.state, context.files.mounts.measures, time.time)
    monitor.restore(_load(path))
    responder = AnomalyResponder(context.metadata, monitor, time.time)
    consensus.on_applied.append(monitor.applied)
    consensus.on_replaced.append(monitor.replaced)

    async def save() -> None:
        baselines = {kind.name: one.baseline for kind, one in monitor.series.items() if one.baseline.hours}
        try:
            if baselines:
                await trio.to_thread.run_sync(replace_file, path, encode_baselines(baselines))
        except OSError as error:
            _log.warning("cannot save the baselines for anomalies in %s: %s", path, error.strerror)

    async def sample() -> None:
        saved = trio.current_time()
        while True:
            await next_beat(SAMPLE_S)
            monitor.sample()
            if trio.current_time() - saved >= HOUR_S:
                saved = trio.current_time()
                await save()

    async def respond() -> None:
        while True:
            await next_beat(SAMPLE_S)
            await responder.respond(leads=consensus.leads)

    return Feature(
        commands=(
            serve_verb(verbs.ANOMALY_STATUS, lambda _, __: responder.status()),
            serve_verb(verbs.ANOMALY_SET, lambda request, _: responder.configure(request)),
            serve_verb(verbs.ANOMALY_UNPIN, lambda request, _: responder.unpin(request)),
        ),
        monitoring=MonitoringSource(monitor.symptoms, monitor.readings, monitor.rows),
        tasks=(sample, respond),
        at_stop=(save,),
    )
