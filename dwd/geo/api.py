"""The Python API for geo-replication.

Each of its six methods also implements the corresponding command of the admin socket and the command line.
"""

from typing import Protocol

from dwd.geo.conflicts.operations import Keep
from dwd.wire.admin.conflicts import ConflictResolveReport
from dwd.wire.admin.regions import GeoLevelName, RealmReport, RegionListReport, RegionReport


class GeoReplication(Protocol):
    """Geo-replication operations, served by a region's leader.

    Each method may raise a Refusal, in which case nothing has changed, or a Fault.
    """

    async def add_region(self, token: str, listen: str = "", *, witness: bool = False) -> RegionReport:
        """Join this volume, which must be empty, to the region group that issued `token` (`dwd region add`).

        A witness region votes but stores no file data.
        """

    async def remove_region(self, region: str, *, force: bool = False, dry_run: bool = False) -> RegionReport:
        """Remove a region from the group permanently (`dwd region remove`).

        Without `force`, this is refused if the region is the primary of a realm or has changes that exist nowhere else.
        """

    def replication_status(self, region: str = "") -> RegionListReport:
        """Return the lag of one or all regions in seconds, bytes and commands (`dwd region ls`, `status`)."""

    async def force_sync(self, region: str) -> RegionReport:
        """Start a full resync of all realms for which `region` is the primary (`dwd region sync`).

        Active-active directories that were found to differ are copied again, and are read-only in this region until
        that completes.
        """

    async def resolve_conflict(self, conflict: str, keep: Keep | None, take: str = "") -> ConflictResolveReport:
        """Choose which version to keep of a file that two regions changed concurrently (`dwd conflict resolve`).

        Instead of `keep`, pass `take` with the path of a third file that replaces both versions.
        """

    async def set_consistency_level(self, path: str, level: GeoLevelName) -> RealmReport:
        """Set how many regions must have a change under `path` before it is acknowledged (`dwd geo level`)."""
