"""What two regions say to each other in a whole sync: which rows changed since what the other has of them.

Rules: the side that sends answers every question of one sync from one snapshot. Every inode and extent carries the
index of its last change, so it is exact which are as the other has them, and bytes that are the same are not sent.
Which inodes there are at all is told of those only in which the Merkle trees differ, if the other has descended them.
"""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionId, Seen
from dwd.namespace.merkle import Leaf
from dwd.namespace.region_commands import Contest, Cut, PutRealm

Place: TypeAlias = tuple[InodeNumber, int]  # all before this inode, and of it what is before this hash or byte
Copied: TypeAlias = tuple[tuple[InodeNumber, LogIndex], ...]  # by earlier syncs, as RegionRecord has it


class Begun(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot is open."""

    upto: LogIndex  # what it has of our log
    realms: tuple[PutRealm, ...]  # all that we know
    seen: Seen = ()  # what we have of other regions
    tree: int = 0  # merkle.VERSION of its tree; 0: who tells it is older, and lists every inode whatever is wanted
    lasts: tuple[InodeNumber, ...] = ()  # the highest inode of those that each region has made
    doubted: tuple[RealmId, ...] = ()  # of the realms: the new home of one above them may not know them
    merging: tuple[RealmId, ...] | None = None  # those that are or were active-active; None: no tree is without them
    cut: Cut | None = None  # None: it was not asked for, or who tells it is older

    @property
    def moment(self) -> LogIndex:
        """Of its log: what was last changed up to here is sent as it is there."""
        return self.upto if self.cut is None else self.cut.steady


class Wanted(msgspec.Struct, frozen=True, array_like=True):
    """Inodes, or names, from a place on to the inode `until`."""

    region: RegionId  # that asks
    realms: tuple[RealmId, ...]  # that it takes from us
    roots: tuple[InodeNumber, ...]  # of others that are in them: their names are ours to tell
    names: bool  # of directories; else inodes with their attributes, and where files have bytes
    place: Place
    until: InodeNumber
    basis: Seen  # what it has of all regions
    copied: LogIndex = LogIndex(0)  # these inodes are as of this index of our log: an earlier sync came so far
    doubtful: tuple[InodeNumber, ...] = ()  # these are not as we had them, or are not there
    again: tuple[InodeNumber, ...] = ()  # these are told though they have not changed; of their bytes only what has
    differing: tuple[InodeNumber, ...] | None = None  # of these alone it is told that they are there; None: of all
    suspects: tuple[InodeNumber, ...] = ()  # nothing is wanted but the leaves of those of them that have not changed


class FileCopy(msgspec.Struct, frozen=True, array_like=True):
    """An inode as it is, and where its bytes are, from `begin` on to `end`."""

    inode: Inode
    xattrs: tuple[tuple[bytes, bytes], ...]  # all, when it begins at 0
    extents: tuple[tuple[int, int, bool], ...] = ()  # (offset, length, whether the other lacks these bytes)
    begin: int = 0
    end: int = 0
    contest: Contest | None = None


class Listing(msgspec.Struct, frozen=True, array_like=True):
    """All names of a directory whose hashes are in [begin, end)."""

    number: InodeNumber
    names: tuple[tuple[bytes, InodeNumber], ...]
    begin: int
    end: int


class Portion(msgspec.Struct, frozen=True, array_like=True):
    """What changed, up to the place where it goes on."""

    place: Place
    present: tuple[InodeNumber, ...] = ()  # every inode that there is and was asked for, changed or not
    files: tuple[FileCopy, ...] = ()
    listings: tuple[Listing, ...] = ()
    unchanged: tuple[Leaf, ...] = ()  # of the suspects
