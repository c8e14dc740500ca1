"""Value types for geo-replication, in which several volumes (regions) present one namespace.

Region ids are never reused. Each region allocates inodes from its own bucket, so an inode number identifies the same
file in every region.
"""

from enum import IntEnum
from typing import Final, NewType, TypeAlias

import msgspec

from dwd.model.ids import LogIndex

RegionId = NewType("RegionId", int)  # 1-based within a group; 0: the volume has no regions
RealmId = NewType("RealmId", int)  # 0 is the root realm

NO_REGION: Final = RegionId(0)
FOUNDER: Final = RegionId(1)
# Mounts recognize this message, so it is part of their protocol.
DATA_UNCONFIRMED: Final = "the write was applied here, but is not confirmed in enough regions that store file data"
ROOT_REALM: Final = RealmId(0)
REGIONS_MAX: Final = 15  # refuse; a lifetime limit, because ids are never reused
VOTERS_MIN: Final = 3  # refuse; a majority of two is both, so losing one would stop the other
_REGIONS: Final = 16

VersionVector: TypeAlias = tuple[tuple[RegionId, LogIndex], ...]  # a version vector: sorted by region, without zeros


class RealmMode(IntEnum):
    """Which regions may modify a realm."""

    HOME = 1  # only its primary region
    ACTIVE_ACTIVE = 2  # every region


class GeoLevel(IntEnum):
    """The durability that a change must reach before it is acknowledged, weakest first."""

    EVENTUAL = 1  # file data is on the local leader's disk and retained by the mount (ADR 32)
    LOCAL = 2  # on a majority of this region's nodes
    QUORUM = 3  # in a majority of regions
    STRONG = 4  # in all participating regions; reads are at least as fresh

    @property
    def label(self) -> str:
        """The lower-case name used in commands and output."""
        return self.name.lower()


class RegionAdminState(IntEnum):
    """The administrative state of a region."""

    ACTIVE = 1
    PAUSED = 2  # nothing is sent to it or received from it
    REMOVED = 3  # tombstone: its id is never reused


class Stamp(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A position in the total order of a region group's changes: by time, then region, then log index."""

    time: int  # Unix time in ns, from that region's log
    region: RegionId
    index: LogIndex


def region_bucket(region: RegionId) -> int:
    """Return a region's inode bucket. A volume without regions uses the founding region's bucket."""
    return max(region, FOUNDER) - 1


def realm_id(region: RegionId, counter: int) -> RealmId:
    """Return the id of the `counter`-th realm (1-based) that a region creates. Ids are unique across regions."""
    return RealmId(counter * _REGIONS + region)


def realm_maker(realm: RealmId) -> RegionId:
    """Return the region that created a realm, or NO_REGION for the root realm."""
    return RegionId(realm % _REGIONS)


class ConflictKind(IntEnum):
    """The kind of concurrent changes that two regions made."""

    NAME = 1  # both used the same name for different files
    CONTENT = 2  # both wrote to the same file
    REMOVAL = 3  # one removed a file that the other wrote to


class LagTarget(msgspec.Struct, frozen=True):
    """The time within which every change should reach the remote regions."""

    seconds: float = 60.0
    is_bound: bool = False  # withhold acknowledgments while a change older than the target has reached no remote region
    # refuse reads if the last update from the primary region is older; None: no limit
    stale_reads_s: float | None = None
