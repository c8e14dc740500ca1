"""Region and realm admin commands, and the `LeaderCommand` type for commands that run on the leader."""

from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

import attrs
import msgspec

from dwd.geo.conflicts.operations import ConflictOperations, Keep
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.invariants import invariant
from dwd.model.region import RegionAdminState
from dwd.wire.admin import conflicts as verbs_conflicts
from dwd.wire.admin import geo
from dwd.wire.admin import regions as verbs_regions
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, Request, Routing
from dwd.wire.admin.conflicts import ConflictDiffReport, ConflictListReport, ConflictReport, ConflictResolveReport
from dwd.wire.admin.protocol import decode_arguments
from dwd.wire.admin.regions import (
    GeoLevelName,
    PromoteReport,
    RealmListReport,
    RealmReport,
    RegionListReport,
    RegionReport,
)
from dwd.wire.admin.reports import Report

RequestT = TypeVar("RequestT", bound=Request)
ReportT = TypeVar("ReportT", bound=Report)


@attrs.frozen
class LeaderCommand:
    """An admin command that runs on the leader, with its handler."""

    verb: AnyAdminCommand
    perform: Callable[[msgspec.Raw], Awaitable[Report]]


def led(verb: AdminCommand[RequestT, ReportT], handler: Callable[[RequestT], Awaitable[ReportT]]) -> LeaderCommand:
    """Wrap a handler as a leader command that decodes its arguments."""
    invariant(verb.routing is not Routing.LOCAL, "V1", f"{verb.name} must declare that it runs on the leader")

    async def perform(arguments: msgspec.Raw) -> Report:
        return await handler(decode_arguments(verb, arguments))

    return LeaderCommand(verb, perform)


@attrs.frozen
class RegionHandlers:
    """The services behind the region commands, and this node's implementation of `GeoReplication`."""

    regions: Regions
    lag: RegionLag
    replicating: ReplicationSupervisor
    comparing: AntiEntropy
    realms: RealmSettings
    conflicts: ConflictOperations

    async def add_region(self, token: str, listen: str = "", *, witness: bool = False) -> RegionReport:
        """Join the region group that issued the token."""
        return await self.regions.enter(token, listen, witness=witness)

    async def remove_region(self, region: str, *, force: bool = False, dry_run: bool = False) -> RegionReport:
        """Remove a region from the group."""
        if not force:
            self.lag.check_removable(region)
        return await self.regions.stand(region, RegionAdminState.REMOVED, dry_run=dry_run)

    def replication_status(self, region: str = "") -> RegionListReport:
        """Return the replication status of one region, or of all regions."""
        return self.lag.report(region)

    async def force_sync(self, region: str) -> RegionReport:
        """Start a full resync from a region."""
        found = self.regions.other(region)
        for one in (found.id, self.regions.me):
            self.regions.check_has_data(one)
        copying = await self.comparing.copy_anew(found.id)
        self.replicating.sync(found.id)
        problem = self.replicating.progress[found.id].problem
        waiting = problem and f"the resync will not start until this is resolved: {problem}"
        warning = "; ".join(filter(None, (copying, waiting)))
        return msgspec.structs.replace(self.regions.report(found.id), warning=warning)

    async def resolve_conflict(self, conflict: str, keep: Keep | None, take: str = "") -> ConflictResolveReport:
        """Resolve a conflict by keeping the winner, the loser or both, or by replacing both with the file `take`."""
        return await self.conflicts.resolve(conflict, keep, take)

    async def set_consistency_level(self, path: str, level: GeoLevelName) -> RealmReport:
        """Set the consistency level of a directory and everything below it."""
        return await self.realms.set(path, None, level)


def led_regions(services: RegionHandlers) -> Iterator[LeaderCommand]:
    """Yield the region commands that run on the leader: all but token creation, which any node handles."""
    regions = services.regions

    async def add(request: verbs_regions.RegionAddRequest) -> RegionReport:
        return await services.add_region(request.token, request.listen, witness=request.witness)

    async def show(_: verbs_regions.RegionListRequest) -> RegionListReport:
        return services.replication_status()

    async def status(request: verbs_regions.RegionStatusRequest) -> RegionListReport:
        return services.replication_status(request.region)

    async def pause(request: verbs_regions.RegionPauseRequest) -> RegionReport:
        return await regions.stand(request.region, RegionAdminState.PAUSED)

    async def resume(request: verbs_regions.RegionResumeRequest) -> RegionReport:
        return await regions.stand(request.region, RegionAdminState.ACTIVE)

    async def remove(request: verbs_regions.RegionRemoveRequest) -> RegionReport:
        return await services.remove_region(request.region, force=request.force, dry_run=request.dry_run)

    async def limit(request: verbs_regions.RegionLimitRequest) -> RegionListReport:
        await regions.limit(request.region, request.rate, request.begins, request.ends)
        return services.replication_status(request.region)

    async def sync(request: verbs_regions.RegionSyncRequest) -> RegionReport:
        return await services.force_sync(request.region)

    yield led(verbs_regions.REGION_ADD, add)
    yield led(verbs_regions.REGION_LS, show)
    yield led(verbs_regions.REGION_STATUS, status)
    yield led(verbs_regions.REGION_PAUSE, pause)
    yield led(verbs_regions.REGION_RESUME, resume)
    yield led(verbs_regions.REGION_REMOVE, remove)
    yield led(verbs_regions.REGION_LIMIT, limit)
    yield led(verbs_regions.REGION_SYNC, sync)
    yield from _led_realms(services)
    yield from _led_conflicts(services)


def _led_realms(services: RegionHandlers) -> Iterator[LeaderCommand]:
    realms = services.realms

    async def promote(request: geo.PromoteRequest) -> PromoteReport:
        return await realms.promote(request.region, request.path, force=request.force, dry_run=request.dry_run)

    async def show(_: geo.GeoListRequest) -> RealmListReport:
        return RealmListReport(realms=tuple(await realms.rows()))

    async def mode(request: geo.GeoModeRequest) -> RealmReport:
        return await realms.set(request.path, request.mode)

    async def level(request: geo.GeoLevelRequest) -> RealmReport:
        if request.level is None:
            return await realms.set(request.path)
        return await services.set_consistency_level(request.path, request.level)

    async def writes(request: geo.GeoWritesRequest) -> RealmReport:
        forwards = None if request.elsewhere is None else request.elsewhere == "forward"
        return await realms.set(request.path, forwards=forwards)

    async def failover(request: geo.GeoFailoverRequest) -> RealmReport:
        fails_over = None if request.automatic is None else request.automatic == "on"
        return await realms.set(request.path, fails_over=fails_over)

    yield led(geo.REGION_PROMOTE, promote)
    yield led(geo.GEO_LS, show)
    yield led(geo.GEO_MODE, mode)
    yield led(geo.GEO_LEVEL, level)
    yield led(geo.GEO_WRITES, writes)
    yield led(geo.GEO_FAILOVER, failover)


def _led_conflicts(services: RegionHandlers) -> Iterator[LeaderCommand]:
    conflicts = services.conflicts

    async def show_all(request: verbs_conflicts.ConflictListRequest) -> ConflictListReport:
        return conflicts.list(request.after)

    async def show(request: verbs_conflicts.ConflictShowRequest) -> ConflictReport:
        return conflicts.show(request.conflict)

    async def diff(request: verbs_conflicts.ConflictDiffRequest) -> ConflictDiffReport:
        return await conflicts.diff(request.conflict)

    async def resolve(request: verbs_conflicts.ConflictResolveRequest) -> ConflictResolveReport:
        if request.dry_run:
            return await conflicts.resolve(request.conflict, request.keep, request.take, dry_run=True)
        return await services.resolve_conflict(request.conflict, request.keep, request.take)

    yield led(verbs_conflicts.CONFLICT_LS, show_all)
    yield led(verbs_conflicts.CONFLICT_SHOW, show)
    yield led(verbs_conflicts.CONFLICT_DIFF, diff)
    yield led(verbs_conflicts.CONFLICT_RESOLVE, resolve)
