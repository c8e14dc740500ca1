"""The services behind the region commands."""

import attrs
import msgspec

from dwd.geo.conflicts.operations import ConflictOperations, Keep
from dwd.geo.dissolver import GroupDissolver
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.region import RegionAdminState
from dwd.wire.admin.conflicts import ConflictResolveReport
from dwd.wire.admin.regions import (
    GeoLevelName,
    RealmReport,
    RegionListReport,
    RegionReport,
)


@attrs.frozen
class RegionHandlers:
    """The services behind the region commands, and this node's implementation of `GeoReplication`."""

    regions: Regions
    lag: RegionLag
    replication_supervisor: ReplicationSupervisor
    comparing: AntiEntropy
    realms: RealmSettings
    conflicts: ConflictOperations
    dissolver: GroupDissolver

    async def add_region(self, token: str, listen: str = "", *, witness: bool = False) -> RegionReport:
        """Join the region group that issued the token."""
        return await self.regions.enter(token, listen, witness=witness)

    async def remove_region(self, region: str, *, force: bool = False, dry_run: bool = False) -> RegionReport:
        """Remove a region from the group. Removing the last other region makes this volume standalone."""
        await self.lag.wait_for_changes(region)
        if not force:
            self.lag.check_removable(region)
        report = await self.regions.set_admin_state(region, RegionAdminState.REMOVED, dry_run=dry_run)
        warning = self.dissolver.before_removal() if dry_run else await self.dissolver.after_removal()
        return msgspec.structs.replace(report, warning=warning)

    def replication_status(self, region: str = "") -> RegionListReport:
        """Return the replication status of one region, or of all regions."""
        return self.lag.report(region)

    async def force_sync(self, region: str) -> RegionReport:
        """Start a full resync from a region."""
        found = self.regions.other(region)
        for region_id in (found.id, self.regions.me):
            self.regions.check_has_data(region_id)
        copying = await self.comparing.copy_again(found.id)
        self.replication_supervisor.sync(found.id)
        problem = self.replication_supervisor.progress[found.id].problem
        waiting = problem and f"the resync will not start until this is resolved: {problem}"
        warning = "; ".join(filter(None, (copying, waiting)))
        return msgspec.structs.replace(self.regions.report(found.id), warning=warning)

    async def resolve_conflict(self, conflict: str, keep: Keep | None, take: str = "") -> ConflictResolveReport:
        """Resolve a conflict by keeping the winner, the loser or both, or by replacing both with the file `take`."""
        return await self.conflicts.resolve(conflict, keep, take)

    async def set_consistency_level(self, path: str, level: GeoLevelName) -> RealmReport:
        """Set the consistency level of a directory and everything below it."""
        return await self.realms.set(path, None, level)
