"""Wiring that makes the root group's admin commands, statfs and monitoring cover all groups."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TypeVar, cast

import msgspec

from dwd.daemon.feature import Feature
from dwd.daemon.peering import Peering
from dwd.daemon.wiring.bricks import heal_report
from dwd.daemon.wiring.hooks import Hooks
from dwd.monitoring.anomaly.group_changes import GroupChanges
from dwd.monitoring.overview import Overview
from dwd.monitoring.sources import MonitoringSource
from dwd.monitoring.status import shown_scrub
from dwd.partitions.assessment import ASSESS, AllOtherGroups, Assessor
from dwd.partitions.core import volume_statistics
from dwd.partitions.core.map_check import served
from dwd.partitions.fan_out import FanOut
from dwd.partitions.monitor import GROUP_CODES
from dwd.partitions.node_counters import NodeCounters
from dwd.partitions.path_commands import PathCommands
from dwd.partitions.path_router import PathRouter
from dwd.partitions.quota_commands import QuotaCommands
from dwd.partitions.retention_commands import RetentionCommands
from dwd.partitions.totals import GroupTotals
from dwd.partitions.volume_commands import InRoot, VolumeCommands
from dwd.partitions.volume_fsck import VolumeFsck
from dwd.security.posture.segment_sample import sample_segments
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.servers.admin.services import AdminServices
from dwd.servers.mount.services import MountServices
from dwd.statemachine.namespace.partitions import own_inodes
from dwd.statemachine.schema import retention_rows
from dwd.statemachine.schema.shared_rows import used_bytes
from dwd.storage.bricks.ejector import failing_bricks
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.local_session import local_session
from dwd.storage.files.space import own_trash_bytes
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.admin import bricks, cluster, locks, metrics, overview, protection, quotas, registry, retention
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.group_statistics import SAMPLE, SERVED, STATISTICS, GroupStatistics, ServedReport, SyncReport
from dwd.wire.admin.protocol import decode_arguments
from dwd.wire.admin.reports import Report
from dwd.wire.admin.trash import TRASH_STATUS
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_Request = TypeVar("_Request", bound=Request)
_Report = TypeVar("_Report", bound=Report)
_Handler = Callable[[_Request, ShowProgress, InRoot[_Request, _Report]], Awaitable[_Report]]
_Wrapper = Callable[[BoundAdminCommand, msgspec.Raw, ShowProgress], Awaitable[Report]]


def connect(
    hooks: Hooks,
    peering: Peering,
    consensus: Consensus,
    metadata: Metadata,
    segments: Segments,
    files: MountServices,
    node_overview: Overview,
    fan_out: FanOut,
    totals: GroupTotals,
    synchronize: Callable[[], Awaitable[SyncReport]],
) -> Feature:
    """Return the feature of the root group."""
    other_groups = AllOtherGroups(fan_out, peering.is_connected)
    hooks.other_groups.fill(lambda: other_groups)
    hooks.usage_elsewhere.fill(lambda: totals.usage)
    hooks.on_space_report.fill(totals.wanted)
    hooks.sharers.fill(lambda: 1 + sum(fan_out.groups.node in placement.running for placement in fan_out.placements()))
    hooks.extend_overview.fill(partial(_overview, totals))
    hooks.extend_readings.fill(partial(_readings, metadata, node_overview, totals))
    counters = NodeCounters(fan_out, segments.counters)
    handlers = _handlers(files, fan_out, VolumeCommands(fan_out, totals, counters), synchronize)

    def symptoms() -> Sequence[Symptom]:
        return () if consensus.leads else tuple(totals.symptoms())

    def wrap(own: BoundAdminCommand) -> BoundAdminCommand:
        return _wrapped(own, handlers[own.definition.name], fan_out) if own.definition.name in handlers else own

    return Feature(
        wrap=wrap, monitoring=MonitoringSource(symptoms, rows=partial(_rows, totals)), tasks=(totals.run, counters.run)
    )


def _handlers(
    files: MountServices, fan_out: FanOut, volume: VolumeCommands, synchronize: Callable[[], Awaitable[SyncReport]]
) -> dict[str, _Wrapper]:
    router = PathRouter(fan_out)
    paths, limits = PathCommands(router), QuotaCommands(router, synchronize)
    seals = RetentionCommands(router, synchronize, partial(local_session, files.metadata, files.mounts, files.files))
    pairs = (
        _bound(registry.STATUS, volume.status),
        _bound(registry.STATISTICS, volume.statistics),
        _bound(registry.FSCK, VolumeFsck(fan_out).run),
        _bound(TRASH_STATUS, volume.renewed),
        _bound(overview.TOP, volume.renewed),
        _bound(metrics.METRICS_SHOW, volume.renewed),
        _bound(bricks.BRICK_BALANCE, volume.balance),
        _bound(protection.WHAT_IF_LOSE, volume.what_if),
        _bound(protection.SCRUB_START, volume.scrub_start),
        _bound(protection.SCRUB_STATUS, volume.scrub_status),
        _bound(protection.HEAL_STATUS, volume.heal),
        _bound(protection.HEAL_SET, volume.heal),
        _bound(locks.LOCK_LS, volume.locks),
        _bound(quotas.QUOTA_LS, volume.quotas),
        _bound(protection.WHERE, paths.where),
        _bound(protection.PROTECT, paths.protect),
        _bound(cluster.READ_LEVEL, paths.read_level),
        _bound(quotas.QUOTA_SET, limits.quota_set),
        _bound(quotas.QUOTA_BOUNDARY, limits.quota_boundary),
        _bound(quotas.QUOTA_RM, limits.quota_remove),
        _bound(retention.RETENTION_SET, partial(seals.change, retention.RETENTION_SET)),
        _bound(retention.RETENTION_HOLD, partial(seals.change, retention.RETENTION_HOLD)),
        _bound(retention.RETENTION_RELEASE, partial(seals.change, retention.RETENTION_RELEASE)),
        _bound(retention.RETENTION_SHOW, seals.show),
    )
    return dict(pairs)


def _bound(command: AdminCommand[_Request, _Report], handler: _Handler[_Request, _Report]) -> tuple[str, _Wrapper]:
    async def perform(own: BoundAdminCommand, arguments: msgspec.Raw, show: ShowProgress) -> Report:
        async def in_root(request: _Request) -> _Report:
            return cast("_Report", await own.perform(msgspec.Raw(msgspec.msgpack.encode(request)), show))

        return await handler(decode_arguments(command, arguments), show, in_root)

    return command.name, perform


def _wrapped(own: BoundAdminCommand, wrapper: _Wrapper, fan_out: FanOut) -> BoundAdminCommand:
    async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
        if fan_out.exist or own.definition is registry.FSCK:  # an offline fsck begins before the log has been applied
            return await wrapper(own, arguments, show)
        return await own.perform(arguments, show)

    return BoundAdminCommand(own.definition, perform)


def _overview(totals: GroupTotals, own: overview.OverviewReport) -> overview.OverviewReport:
    if not totals.listing.groups:
        return own
    merged = volume_statistics.overview(own, list(totals.group_stats.values()), list(totals.problems()))
    return msgspec.structs.replace(merged, partitions=totals.listing)


def _rows(totals: GroupTotals) -> Iterator[overview.ProtectionRow]:
    for group, statistics in totals.group_stats.items():
        if statistics.sealed_files:
            detail = f"sealed files: {statistics.sealed_files:,}; legal holds: {len(statistics.holds):,}"
            yield overview.ProtectionRow(
                subject=f"retention in group {group}", ok=True, last_success=None, detail=detail
            )


def _readings(metadata: Metadata, node_overview: Overview, totals: GroupTotals, own: list[Reading]) -> list[Reading]:
    if not totals.group_stats:
        return own
    return volume_statistics.readings(
        own,
        list(totals.group_stats.values()),
        node_overview.repair(),
        {hold.name for hold in retention_rows.holds(metadata.state)},
    )


def connect_group(
    consensus: Consensus, metadata: Metadata, segments: Segments, admin: AdminServices, quota_monitor: QuotaMonitor
) -> Feature:
    """Return the feature of a group other than the root group: its replies to the root group."""
    state = metadata.state
    status, changes = admin.status_service, GroupChanges(state)
    consensus.on_applied.append(changes.applied)

    async def statistics(_: Request, __: ShowProgress) -> GroupStatistics:
        redundancy = status.redundancy(status.healing())
        return GroupStatistics(
            used=used_bytes(state),
            inodes=own_inodes(state),
            inline_bytes=state.volume.inline_bytes,
            segments=status.segment_counts(),
            has_garbage=state.has_garbage,
            locks=state.locks.count,
            heal=heal_report(admin),
            scrub=shown_scrub(admin.scrubber.status()),
            conversions=admin.protection_operations.conversions(),
            migration=status.migration(),
            failing=failing_bricks(admin.bricks.register.bricks),
            problems=tuple(symptom.text for symptom in status.symptoms() if symptom.code in GROUP_CODES),
            failures_tolerated=None if redundancy is None else redundancy.failures_tolerated,
            sealed_files=retention_rows.summary(state).files,
            holds=tuple(hold.name for hold in retention_rows.holds(state)),
            quotas=quota_monitor.fullest_rows(),
            changes=changes.counts(),
            trash_bytes=own_trash_bytes(state),
            trash_inodes=state.trash_usage.inodes,
            trash_saved=state.trash_usage.saved,
        )

    async def partitions(_: Request, __: ShowProgress) -> ServedReport:
        await metadata.refresh()
        return served(state.partitions)

    assessor = Assessor(admin.bricks, admin.brick_replacer, admin.cluster.nodes)
    return Feature(
        commands=(
            bind(ASSESS, assessor.assess),
            bind(STATISTICS, statistics),
            bind(SERVED, partitions),
            bind(SAMPLE, lambda _, __: sample_segments(state, segments)),
        )
    )
