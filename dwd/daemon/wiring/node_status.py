"""The admin commands that report on a node, and the one that stops it."""

import os
from collections.abc import Iterator
from time import monotonic
from typing import cast

import msgspec

from dwd.daemon.feature import Feature
from dwd.model.caller import CALLER
from dwd.model.errors import NotServed
from dwd.model.units import NS_PER_S
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.data_risks import DataRisks
from dwd.monitoring.locks import list_locks
from dwd.monitoring.sources import MonitoringSource
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.servers.admin.services import AdminServices
from dwd.servers.web.logins import TOKEN_S
from dwd.storage.maintenance.fsck import Fsck
from dwd.system.host.version import program_version
from dwd.system.runtime.background import task_readings, task_symptoms
from dwd.system.runtime.delays import DELAYS
from dwd.wire.admin import health as commands_health
from dwd.wire.admin import metrics, registry
from dwd.wire.admin import overview as commands_overview
from dwd.wire.admin.delays import DelaysReport
from dwd.wire.admin.locks import LOCK_LS, LocksReport
from dwd.wire.admin.overview import UiReport
from dwd.wire.admin.protocol import ADMIN_PROTOCOL
from dwd.wire.admin.reports import (
    FsckReport,
    StopReport,
    VersionReport,
)
from dwd.wire.metric import SECONDS_BOUNDS, Distribution, Reading


def connect(services: AdminServices) -> Feature:
    """Return the feature of the root group."""
    status, health = services.status_service, services.health
    risks = DataRisks(status, health)

    async def mute(request: commands_health.HealthMuteRequest, _: object) -> commands_health.MuteReport:
        return await health.mute(request.code, request.duration, await risks.collect())

    return _reports(services, risks).with_commands(
        bind(registry.VERSION, lambda _, __: VersionReport(version=program_version(), admin_protocol=ADMIN_PROTOCOL)),
        bind(registry.STOP, lambda _, __: _stop(services)),
        bind(registry.VOLUME_SHOW, lambda _, __: status.volume()),
        bind(commands_health.HEALTH_MUTE, mute),
        bind(commands_health.HEALTH_UNMUTE, lambda request, _: health.unmute(request.code)),
        bind(commands_overview.DELAYS, lambda request, _: _delays(request.last)),
        bind(commands_overview.UI, lambda _, __: _login_url(services)),
    )


def connect_group(services: AdminServices) -> Feature:
    """Return the feature of another group."""
    return _reports(services, DataRisks(services.status_service, services.health))


def _reports(services: AdminServices, risks: DataRisks) -> Feature:
    status, health = services.status_service, services.health

    async def report(*_: object) -> commands_health.HealthReport:
        return health.report(await risks.collect())

    async def detail(*_: object) -> commands_health.HealthDetailReport:
        return health.detail(await risks.collect())

    return Feature(
        commands=(
            bind(registry.STATUS, lambda _, __: status.current_status()),
            bind(registry.STATISTICS, lambda request, _: status.statistics(request.component)),
            bind(registry.FSCK, services.fsck.run),
            bind(commands_health.HEALTH, report),
            bind(commands_health.HEALTH_DETAIL, detail),
            bind(commands_overview.TOP, lambda request, _: services.overview.report(request.since)),
            bind(metrics.METRICS_SHOW, lambda _, __: _metrics(services.metrics_collector)),
            bind(LOCK_LS, lambda _, __: _list_locks(services)),
        ),
        peer_commands=(bind(commands_health.HEALTH_DETAIL, lambda _, __: risks.for_follower()),),
        monitoring=MonitoringSource(task_symptoms, task_readings),
    )


def _stop(services: AdminServices) -> StopReport:
    services.stop_requested.set()
    return StopReport(was_running=True, pid=os.getpid())


def _delays(last_s: float) -> DelaysReport:
    now = monotonic()
    return DelaysReport(clock=now, complete_since=DELAYS.complete_since, delays=tuple(DELAYS.since(now - last_s)))


def _login_url(services: AdminServices) -> UiReport:
    address = services.status_service.ui_at
    if not address:
        raise NotServed(
            "the web dashboard is not served on this node: metrics_listen must be a loopback address that the "
            "daemon can bind, without metrics_tls; see `dwd health`"
        )
    expires = services.overview.clock.now_ns() // NS_PER_S + round(TOKEN_S)
    return UiReport(address=f"{address}#{services.logins.offer(CALLER.get())}", expires=expires)


def _metrics(collector: MetricsCollector) -> metrics.MetricsShowReport:
    rows = tuple(row for reading in collector.readings() for row in _series(reading))
    return metrics.MetricsShowReport(bounds=SECONDS_BOUNDS, series=rows)


def _series(reading: Reading) -> Iterator[metrics.SeriesRow]:
    names = [label.name for label in reading.metric.labels]
    for labels, value in reading.series.items():
        yield metrics.SeriesRow(
            metric=reading.metric.name,
            labels=dict(zip(names, labels, strict=True)),
            value=value.total if isinstance(value, Distribution) else float(value),
            counts=value.counts if isinstance(value, Distribution) else (),
        )


async def _list_locks(services: AdminServices) -> LocksReport:
    metadata = services.status_service.metadata
    await metadata.refresh()
    return list_locks(metadata.state)


def connect_check_ids(fsck: Fsck) -> Feature:
    """Return the feature that gives fsck one id in all groups. It must follow the one that runs fsck in them."""

    def wrap(inner: BoundAdminCommand) -> BoundAdminCommand:
        async def check(request: registry.FsckRequest, show: ShowProgress) -> FsckReport:
            async def perform(named: registry.FsckRequest) -> FsckReport:
                return cast("FsckReport", await inner.perform(msgspec.Raw(msgspec.msgpack.encode(named)), show))

            return await fsck.across_groups(request, perform)

        return bind(registry.FSCK, check) if inner.definition is registry.FSCK else inner

    return Feature(wrap=wrap)
