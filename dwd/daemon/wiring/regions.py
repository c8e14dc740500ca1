"""The admin commands for regions, realms and conflicts, and the tasks that only a region needs."""

from collections.abc import Iterator, Sequence

from dwd.daemon.cluster_mirroring import ClusterDirectoryMirror
from dwd.daemon.feature import Feature
from dwd.geo.upload_sweeper import UploadSweeper
from dwd.model.region import RegionAdminState
from dwd.servers.admin.geo import RegionHandlers
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress, bind
from dwd.servers.admin.services import ClusterServices
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.files.api import FileApi
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.system.host.data_dir import DataDirectory
from dwd.wire.admin import conflicts as commands_conflicts
from dwd.wire.admin import geo
from dwd.wire.admin import regions as commands_regions
from dwd.wire.admin.conflicts import ConflictResolveReport
from dwd.wire.admin.regions import (
    PromoteReport,
    RealmListReport,
    RealmReport,
    RegionListReport,
)


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    metadata: Metadata,
    views: ReadViews,
    mounts: Mounts,
    file_api: FileApi,
    services: ClusterServices,
    clock: GuardedClock,
) -> Feature:
    """Return the feature's commands and tasks."""
    mirror = ClusterDirectoryMirror(data_dir, locations, metadata.state)
    sweeper = UploadSweeper(metadata, views, mounts, file_api, clock)
    handlers = services.regions
    return Feature(
        commands=(*_region_commands(handlers), *_realm_commands(handlers), *conflict_commands(handlers)),
        wrap=services.branches.extend,
        tasks=(mirror.run,),
        leader_tasks=(sweeper.run,),
        at_stop=(mirror.update,),
    )


def _region_commands(handlers: RegionHandlers) -> Sequence[BoundAdminCommand]:
    regions = handlers.regions

    async def limit(request: commands_regions.RegionLimitRequest, _: ShowProgress) -> RegionListReport:
        await regions.limit(request.region, request.rate, request.begins, request.ends)
        return handlers.replication_status(request.region)

    return (
        bind(commands_regions.REGION_TOKEN, lambda request, _: regions.create_token(request.listen, request.expires)),
        bind(
            commands_regions.REGION_ADD,
            lambda request, _: handlers.add_region(request.token, request.listen, witness=request.witness),
        ),
        bind(commands_regions.REGION_LS, lambda _, __: handlers.replication_status()),
        bind(commands_regions.REGION_STATUS, lambda request, _: handlers.replication_status(request.region)),
        bind(
            commands_regions.REGION_PAUSE,
            lambda request, _: regions.set_admin_state(request.region, RegionAdminState.PAUSED),
        ),
        bind(
            commands_regions.REGION_RESUME,
            lambda request, _: regions.set_admin_state(request.region, RegionAdminState.ACTIVE),
        ),
        bind(
            commands_regions.REGION_REMOVE,
            lambda request, _: handlers.remove_region(request.region, force=request.force, dry_run=request.dry_run),
        ),
        bind(commands_regions.REGION_LIMIT, limit),
        bind(commands_regions.REGION_SYNC, lambda request, _: handlers.force_sync(request.region)),
    )


def _realm_commands(handlers: RegionHandlers) -> Iterator[BoundAdminCommand]:
    realms = handlers.realms

    async def promote(request: geo.PromoteRequest, __: ShowProgress) -> PromoteReport:
        return await realms.promote(
            request.region, request.path, force=request.force, dry_run=request.dry_run, planned=request.planned
        )

    async def show(_: geo.GeoListRequest, __: ShowProgress) -> RealmListReport:
        return RealmListReport(realms=tuple(await realms.rows()))

    async def mode(request: geo.GeoModeRequest, __: ShowProgress) -> RealmReport:
        return await realms.set(request.path, request.mode)

    async def level(request: geo.GeoLevelRequest, __: ShowProgress) -> RealmReport:
        if request.level is None:
            return await realms.set(request.path)
        return await handlers.set_consistency_level(request.path, request.level)

    async def writes(request: geo.GeoWritesRequest, __: ShowProgress) -> RealmReport:
        forwards = None if request.elsewhere is None else request.elsewhere == "forward"
        return await realms.set(request.path, forwards=forwards)

    async def failover(request: geo.GeoFailoverRequest, __: ShowProgress) -> RealmReport:
        fails_over = None if request.automatic is None else request.automatic == "on"
        degraded = None if request.degraded_writes is None else request.degraded_writes == "allow"
        return await realms.set_failover(request.path, fails_over=fails_over, degraded=degraded)

    yield bind(geo.REGION_PROMOTE, promote)
    yield bind(geo.GEO_LS, show)
    yield bind(geo.GEO_MODE, mode)
    yield bind(geo.GEO_LEVEL, level)
    yield bind(geo.GEO_WRITES, writes)
    yield bind(geo.GEO_FAILOVER, failover)


def conflict_commands(handlers: RegionHandlers) -> Iterator[BoundAdminCommand]:
    """Yield the commands for the conflicts that the leader knows."""
    conflicts = handlers.conflicts

    async def resolve(request: commands_conflicts.ConflictResolveRequest, __: ShowProgress) -> ConflictResolveReport:
        if request.dry_run:
            return await conflicts.resolve(request.conflict, request.keep, request.take, dry_run=True)
        return await handlers.resolve_conflict(request.conflict, request.keep, request.take)

    yield bind(commands_conflicts.CONFLICT_LS, lambda request, _: conflicts.list(request.after))
    yield bind(commands_conflicts.CONFLICT_SHOW, lambda request, _: conflicts.show(request.conflict))
    yield bind(commands_conflicts.CONFLICT_DIFF, lambda request, _: conflicts.diff(request.conflict))
    yield bind(commands_conflicts.CONFLICT_RESOLVE, resolve)
