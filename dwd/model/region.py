"""Several volumes that show one namespace: which one a region is, what it is the home of, and who has seen what.

Rules: a region's id is given once and never again. Its inodes have a bucket of their own, so a number means the same
file in every region.
"""

from enum import IntEnum
from typing import Final, NewType, TypeAlias

import msgspec

from dwd.model.ids import LogIndex

RegionId = NewType("RegionId", int)  # 1-based within a group; 0: the volume has no regions
RealmId = NewType("RealmId", int)  # 0 is the root's

NO_REGION: Final = RegionId(0)
FOUNDER: Final = RegionId(1)
ROOT_REALM: Final = RealmId(0)
REGIONS_MAX: Final = 15  # refuse; ever, for an id is never used again
VOTERS_MIN: Final = 3  # refuse: most of two are both, and one that is lost would stop the other
_REGIONS: Final = 16

Seen: TypeAlias = tuple[tuple[RegionId, LogIndex], ...]  # a version vector: sorted by region, without zeros


class RealmMode(IntEnum):
    """Who may change what is in a realm."""

    HOME = 1  # the region that is its home
    ACTIVE_ACTIVE = 2  # every region


class GeoLevel(IntEnum):
    """Where a change must be before it is acknowledged, the nearest first."""

    EVENTUAL = 1  # bytes: on the disk of the node that leads here, and kept by their mount (ADR 32)
    LOCAL = 2  # with a majority of this region's nodes
    QUORUM = 3  # with a majority of regions
    STRONG = 4  # with all regions that count; what is read is no older

    @property
    def word(self) -> str:
        """How it is written."""
        return self.name.lower()


class RegionStanding(IntEnum):
    """What the operator made of a region."""

    ACTIVE = 1
    PAUSED = 2  # nothing is sent to it or taken from it
    REMOVED = 3  # a tombstone: its id is never given again


class Stamp(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The total order of all changes in a group: by time, then by region, then by place in its log."""

    time: int  # ns since 1970, of the log of that region
    region: RegionId
    index: LogIndex


def region_bucket(region: RegionId) -> int:
    """The bucket of the inodes that a region makes: a volume of before there were regions has the founder's."""
    return max(region, FOUNDER) - 1


def realm_id(region: RegionId, counter: int) -> RealmId:
    """The id of the realm that a region makes as its `counter`th, from 1 on: no two regions give one id."""
    return RealmId(counter * _REGIONS + region)


def realm_maker(realm: RealmId) -> RegionId:
    """The region that made a realm; the root's was there before all of them."""
    return RegionId(realm % _REGIONS)


class ConflictKind(IntEnum):
    """What two regions did without knowing of each other."""

    NAME = 1  # they gave one name to two things
    CONTENT = 2  # they wrote to one file
    REMOVAL = 3  # one removed what the other wrote to


class LagTarget(msgspec.Struct, frozen=True):
    """Within which time every change is to be in the other regions."""

    seconds: float = 60.0
    is_bound: bool = False  # no change is acknowledged while an older one than that is in no other region
    stale_reads_s: float | None = None  # nothing is read of a home whose news are older; None: it is, however old
