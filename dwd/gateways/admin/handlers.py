"""Admin command handlers. Each unpacks a request, calls a service, and waits for completion if asked to."""

import os
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from time import monotonic

import attrs

from dwd.cluster.users import Users
from dwd.codec.budget import Budget
from dwd.gateways.admin.cluster import ClusterServices, served_cluster, served_for_peers
from dwd.gateways.admin.leader_proxy import leader_commands, with_the_leader
from dwd.gateways.admin.server import BoundAdminCommand, ShowProgress, serve_verb
from dwd.gateways.admin.upgrade import served_upgrade
from dwd.gateways.web.logins import WORD_S, Logins
from dwd.host.version import program_version
from dwd.maintenance.brick_operations import BrickOperations
from dwd.maintenance.brick_replacement import BrickReplacer
from dwd.maintenance.fsck import Fsck
from dwd.maintenance.healing import Healer
from dwd.maintenance.placement_reports import PlacementReports
from dwd.maintenance.protection import ProtectionOperations
from dwd.maintenance.rebalance import Rebalancer
from dwd.maintenance.scrub import Scrubber
from dwd.maintenance.throttle import BackgroundThrottle
from dwd.model.buckets import is_bucket, is_url
from dwd.model.caller import CALLER
from dwd.model.errors import BadConfig, NotServed, Refusal
from dwd.model.escaping import read_name
from dwd.model.ids import BrickId
from dwd.model.units import NS_PER_S
from dwd.monitoring.collector import MetricsCollector
from dwd.monitoring.health import Health
from dwd.monitoring.locks import list_locks
from dwd.monitoring.overview import Overview
from dwd.monitoring.rejections import Rejections
from dwd.monitoring.status import StatusService, shown_healing, shown_scrub
from dwd.runtime.delays import DELAYS
from dwd.upgrade.finalize import Upgrade
from dwd.wire.admin import bricks as verbs_bricks
from dwd.wire.admin import health as verbs_health
from dwd.wire.admin import metrics, protection, registry
from dwd.wire.admin import overview as verbs_overview
from dwd.wire.admin.bricks import BalanceReport, BrickListReport, BrickReport
from dwd.wire.admin.delays import DelaysReport
from dwd.wire.admin.health import HealthDetailReport, HealthReport, MuteReport
from dwd.wire.admin.locks import LOCK_LS, LockListRequest, LocksReport
from dwd.wire.admin.overview import OverviewReport, UiReport
from dwd.wire.admin.protection import DrainRow, HealReport, ProtectReport, ScrubReport, WhatIfReport, WhereReport
from dwd.wire.admin.protocol import ADMIN_PROTOCOL
from dwd.wire.admin.reports import FsckReport, StatisticsReport, StatusReport, StopReport, VersionReport, VolumeReport
from dwd.wire.metric import SECONDS_BOUNDS, Distribution, Reading


@attrs.frozen
class AdminServices:
    """The services used by the admin command handlers."""

    administration: StatusService
    fsck: Fsck
    bricks: BrickOperations
    replacing: BrickReplacer
    questions: PlacementReports
    protecting: ProtectionOperations
    scrubber: Scrubber
    healer: Healer
    mover: Rebalancer
    pacer: BackgroundThrottle
    cluster: ClusterServices
    measuring: MetricsCollector
    health: Health
    overview: Overview
    logins: Logins
    upgrade: Upgrade
    users: Users
    rejections: Rejections


def served(services: AdminServices, stop: Callable[[], None]) -> list[BoundAdminCommand]:
    """Return the handlers for all admin commands. `stop` shuts the daemon down."""
    return [
        *_served_node(services, stop),
        *with_the_leader(services.cluster, _routable(services)),
        *served_cluster(services.cluster),
        *served_upgrade(services.upgrade),
        serve_verb(LOCK_LS, partial(_list_locks, services)),
    ]


async def _list_locks(services: AdminServices, _: LockListRequest, __: ShowProgress) -> LocksReport:
    metadata = services.administration.metadata
    await metadata.refresh()
    return list_locks(metadata.state)


def served_to_nodes(services: AdminServices) -> Callable[[str, bytes], Awaitable[bytes]]:
    """Return the handler for admin commands that peers forward to this node while it is the leader."""
    return served_for_peers(services.cluster, leader_commands(_routable(services)))


def _routable(services: AdminServices) -> list[BoundAdminCommand]:
    """Return the handlers that run on this node or on the leader, depending on each command's `routing`."""
    return [
        *_served_bricks(services.bricks),
        *_served_replacing(services.replacing),
        *_served_protection(services),
        *_served_health(services.health),
        *_served_overview(services),
        _served_metrics(services.measuring),
    ]


def _served_node(services: AdminServices, stop: Callable[[], None]) -> list[BoundAdminCommand]:
    administration = services.administration

    async def status(_: registry.StatusRequest, __: ShowProgress) -> StatusReport:
        return administration.status()

    async def statistics(request: registry.StatisticsRequest, _: ShowProgress) -> StatisticsReport:
        return administration.statistics(request.component)

    async def version(_: registry.VersionRequest, __: ShowProgress) -> VersionReport:
        return VersionReport(version=program_version(), admin_protocol=ADMIN_PROTOCOL)

    async def stop_daemon(_: registry.StopRequest, __: ShowProgress) -> StopReport:
        stop()
        return StopReport(was_running=True, pid=os.getpid())

    async def fsck(request: registry.FsckRequest, show: ShowProgress) -> FsckReport:
        return await services.fsck.run(show, read_bytes=not request.metadata_only)

    async def volume_show(_: registry.VolumeShowRequest, __: ShowProgress) -> VolumeReport:
        return administration.volume()

    return [
        serve_verb(registry.STATUS, status),
        serve_verb(registry.STATISTICS, statistics),
        serve_verb(registry.VERSION, version),
        serve_verb(registry.STOP, stop_daemon),
        serve_verb(registry.FSCK, fsck),
        serve_verb(registry.VOLUME_SHOW, volume_show),
    ]


def _served_health(health: Health) -> list[BoundAdminCommand]:
    async def report(_: verbs_health.HealthRequest, __: ShowProgress) -> HealthReport:
        return health.report()

    async def detail(_: verbs_health.HealthDetailRequest, __: ShowProgress) -> HealthDetailReport:
        return health.detail()

    async def mute(request: verbs_health.HealthMuteRequest, _: ShowProgress) -> MuteReport:
        return await health.mute(request.code, request.duration)

    async def unmute(request: verbs_health.HealthUnmuteRequest, _: ShowProgress) -> MuteReport:
        return await health.unmute(request.code)

    return [
        serve_verb(verbs_health.HEALTH, report),
        serve_verb(verbs_health.HEALTH_DETAIL, detail),
        serve_verb(verbs_health.HEALTH_MUTE, mute),
        serve_verb(verbs_health.HEALTH_UNMUTE, unmute),
    ]


def _served_overview(services: AdminServices) -> list[BoundAdminCommand]:
    async def top(request: verbs_overview.TopRequest, _: ShowProgress) -> OverviewReport:
        return services.overview.report(request.since)

    async def delays(request: verbs_overview.DelaysRequest, _: ShowProgress) -> DelaysReport:
        now = monotonic()
        delays = tuple(DELAYS.since(now - request.last))
        return DelaysReport(clock=now, complete_since=DELAYS.complete_since, delays=delays)

    async def ui(_: verbs_overview.UiRequest, __: ShowProgress) -> UiReport:
        where = services.administration.ui_at
        if not where:
            raise NotServed(
                "the web dashboard is not served on this node: metrics_listen must be a loopback address that the "
                "daemon can bind, without metrics_tls; see `dwd health`"
            )
        expires = services.overview.clock.now_ns() // NS_PER_S + round(WORD_S)
        return UiReport(address=f"{where}#{services.logins.offer(CALLER.get())}", expires=expires)

    return [
        serve_verb(verbs_overview.TOP, top),
        serve_verb(verbs_overview.DELAYS, delays),
        serve_verb(verbs_overview.UI, ui),
    ]


def _served_metrics(measuring: MetricsCollector) -> BoundAdminCommand:
    async def show(_: metrics.MetricsShowRequest, __: ShowProgress) -> metrics.MetricsShowReport:
        rows = tuple(row for reading in measuring.readings() for row in _series(reading))
        return metrics.MetricsShowReport(bounds=SECONDS_BOUNDS, series=rows)

    return serve_verb(metrics.METRICS_SHOW, show)


def _series(reading: Reading) -> Iterator[metrics.SeriesRow]:
    names = [label.name for label in reading.metric.labels]
    for labels, value in reading.series.items():
        yield metrics.SeriesRow(
            metric=reading.metric.name,
            labels=dict(zip(names, labels, strict=True)),
            value=value.total if isinstance(value, Distribution) else float(value),
            counts=value.counts if isinstance(value, Distribution) else (),
        )


async def _add_brick(bricks: BrickOperations, request: verbs_bricks.BrickAddRequest, _: ShowProgress) -> BrickReport:
    if is_url(request.folder):
        url = os.fsdecode(read_name(request.folder))
        return await bricks.add_bucket(url, request.weight, request.domain, dry_run=request.dry_run)
    if request.dry_run:
        return await bricks.would_add(_folder(request.folder), request.weight, request.domain)
    return await bricks.add(_folder(request.folder), request.weight, request.domain)


def _served_bricks(bricks: BrickOperations) -> list[BoundAdminCommand]:
    async def show_bricks(_: verbs_bricks.BrickListRequest, __: ShowProgress) -> BrickListReport:
        return await bricks.list()

    async def drain(request: verbs_bricks.BrickDrainRequest, show: ShowProgress) -> BrickReport:
        number = BrickId(request.id)
        if request.cancel:
            return await bricks.take_back(number, dry_run=request.dry_run)
        report = await bricks.drain(number, force=request.force, dry_run=request.dry_run)
        ends = is_bucket(number) or not report.warning  # a disk with a warning would never become empty
        if request.wait and not request.dry_run and ends:
            await bricks.wait_empty(number, show)
        return report

    async def weigh(request: verbs_bricks.BrickWeighRequest, _: ShowProgress) -> BrickReport:
        if request.dry_run:
            return await bricks.would_weigh(BrickId(request.id), request.weight)
        return await bricks.weigh(BrickId(request.id), request.weight)

    async def balance(request: verbs_bricks.BrickBalanceRequest, show: ShowProgress) -> BalanceReport:
        return await bricks.balance(dry_run=request.dry_run, show=show)

    return [
        serve_verb(verbs_bricks.BRICK_LS, show_bricks),
        serve_verb(verbs_bricks.BRICK_ADD, partial(_add_brick, bricks)),
        serve_verb(verbs_bricks.BRICK_DRAIN, drain),
        serve_verb(verbs_bricks.BRICK_WEIGH, weigh),
        serve_verb(verbs_bricks.BRICK_BALANCE, balance),
    ]


def _served_replacing(replacing: BrickReplacer) -> list[BoundAdminCommand]:
    async def replace(request: verbs_bricks.BrickReplaceRequest, show: ShowProgress) -> BrickReport:
        number = BrickId(request.id)
        if is_url(request.folder):
            raise BadConfig("a brick can be replaced only by a directory; to move to a bucket, use `dwd brick add`")
        folder = _folder(request.folder)
        report = await replacing.replace(number, folder, force=request.force, dry_run=request.dry_run)
        if request.wait and not request.dry_run:
            await replacing.wait_rebuilt(number, show)
        return report

    async def remove(request: verbs_bricks.BrickRemoveRequest, _: ShowProgress) -> BrickReport:
        return await replacing.remove(BrickId(request.id), force=request.force, dry_run=request.dry_run)

    return [serve_verb(verbs_bricks.BRICK_REPLACE, replace), serve_verb(verbs_bricks.BRICK_REMOVE, remove)]


def _folder(shown: str) -> Path:
    return Path(os.fsdecode(read_name(shown)))


def _served_protection(services: AdminServices) -> list[BoundAdminCommand]:
    scrubber, questions = services.scrubber, services.questions

    async def protect(request: protection.ProtectRequest, show: ShowProgress) -> ProtectReport:
        return await _protect(services.protecting, request, show)

    async def where(request: protection.WhereRequest, show: ShowProgress) -> WhereReport:
        return await questions.where(request.path, request.limit, show)

    async def what_if(request: protection.WhatIfLoseRequest, show: ShowProgress) -> WhatIfReport:
        return await questions.what_if(request.lost, request.limit, show)

    async def scrub_start(request: protection.ScrubStartRequest, show: ShowProgress) -> ScrubReport:
        scrubber.start()
        if request.wait:
            await scrubber.wait(show)
        return shown_scrub(scrubber.status())

    async def scrub_status(_: protection.ScrubStatusRequest, __: ShowProgress) -> ScrubReport:
        return shown_scrub(scrubber.status())

    async def heal_status(_: protection.HealStatusRequest, __: ShowProgress) -> HealReport:
        return heal_report(services)

    async def heal_set(request: protection.HealSetRequest, _: ShowProgress) -> HealReport:
        await services.pacer.change(lambda now: _budget(now, request))
        services.healer.wake()
        return heal_report(services)

    return [
        serve_verb(protection.PROTECT, protect),
        serve_verb(protection.WHERE, where),
        serve_verb(protection.WHAT_IF_LOSE, what_if),
        serve_verb(protection.SCRUB_START, scrub_start),
        serve_verb(protection.SCRUB_STATUS, scrub_status),
        serve_verb(protection.HEAL_STATUS, heal_status),
        serve_verb(protection.HEAL_SET, heal_set),
    ]


async def _protect(
    protecting: ProtectionOperations, request: protection.ProtectRequest, show: ShowProgress
) -> ProtectReport:
    """Perform the single action that the request selects."""
    asked = [name for name in ("status", "pause", "resume", "revert") if getattr(request, name)]
    if request.mode:
        asked.append("mode")
    if len(asked) > 1 or (request.dry_run and asked != ["mode"]):
        raise Refusal(
            "specify either a MODE (optionally with --dry-run) or one of --status, --pause, --resume, --revert"
        )
    if request.dry_run:
        return await protecting.estimate(request.path, request.mode, show)
    if request.mode:
        return await protecting.set(request.path, request.mode)
    changes = {"pause": protecting.pause, "resume": protecting.resume, "revert": protecting.revert}
    return await changes.get("".join(asked), protecting.show)(request.path)


def _budget(now: Budget, request: protection.HealSetRequest) -> Budget:
    """Return the updated budget. An omitted value is unchanged, and 0 removes a limit."""
    return Budget(
        bytes_per_s=now.bytes_per_s if request.rate is None else request.rate or None,
        operations_per_s=now.operations_per_s if request.operations is None else request.operations or None,
        deadline_s=now.deadline_s if request.deadline is None else request.deadline or None,
    )


def heal_report(services: AdminServices) -> HealReport:
    """Return the state of this group's healing, draining and rebalancing."""
    healing, moving, pace = services.healer.status(), services.mover.status(), services.pacer.status()
    return HealReport(
        healing=shown_healing(healing),
        by_margin={str(margin): count for margin, count in healing.by_margin.items()},
        away=healing.away,
        leaving=max(0, healing.waiting_segments - sum(healing.by_margin.values())),
        rebuilt_shards=healing.shards_rebuilt,
        rebuilt_bytes=healing.bytes_rebuilt,
        resynced=healing.resynced,
        upgraded=healing.upgraded,
        mended=healing.mending.mended,
        mending=healing.mending.waiting,
        unreadable=tuple(f"{number:016x}" for number in healing.unreadable),
        draining=tuple(DrainRow(brick=brick, bytes_left=left) for brick, left in sorted(moving.draining.items())),
        balancing=moving.balance_left,
        moved=moving.bytes_moved,
        rate=None if pace.bytes_per_s is None else round(pace.bytes_per_s),
        rate_most=services.pacer.budget.bytes_per_s,
        operations_most=services.pacer.budget.operations_per_s,
        deadline=services.pacer.budget.deadline_s,
        foreground=round(pace.foreground_bytes_per_s),
        problem="; ".join(filter(None, (healing.problem, moving.problem))),
    )
