"""Replication between regions, as a program may ask for it: the six verbs that the project began with.

Each is also a verb of the admin socket and of the command line, which use these methods.
"""

from typing import Protocol

from dwd.services.regions.conflict_operations import Keep
from dwd.wire.reports_conflicts import ConflictResolveReport
from dwd.wire.reports_regions import GeoLevelName, RealmReport, RegionListReport, RegionReport


class GeoReplication(Protocol):
    """What the node that leads a region does. Each raises a Refusal, and then nothing has changed, or a Fault."""

    async def add_region(self, token: str, listen: str = "", *, witness: bool = False) -> RegionReport:
        """Make this volume, which must be empty, a region of the group that made a token (`dwd region add`).

        A witness votes, and has no data.
        """

    async def remove_region(self, region: str, *, force: bool = False, dry_run: bool = False) -> RegionReport:
        """Take a region out of the group for good (`dwd region remove`).

        Without `force` it is refused if that one is the home of something, or has changes that are nowhere else.
        """

    def replication_status(self, region: str = "") -> RegionListReport:
        """How far one region, or each, is: in seconds, bytes and commands (`dwd region ls`, `status`)."""

    async def force_sync(self, region: str) -> RegionReport:
        """Begin to compare all that a region is the home of with what is here (`dwd region sync`).

        Active-active directories that were found unlike are copied anew, and are read-only here until then.
        """

    async def resolve_conflict(self, conflict: str, keep: Keep | None, take: str = "") -> ConflictResolveReport:
        """Say which version of a file counts that two regions changed at once (`dwd conflict resolve`).

        `take`, with no `keep`: the path of a third file that takes the place of both.
        """

    async def set_consistency_level(self, path: str, level: GeoLevelName) -> RealmReport:
        """Say in how many regions a change below a directory must be before it is acknowledged (`dwd geo level`)."""
