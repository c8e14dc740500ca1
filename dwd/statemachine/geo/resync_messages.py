"""The messages of a full resync, which transfer the rows that changed since the target last had them.

The source answers every request of a resync from one snapshot. Every inode and extent carries the index of its last
change, so the source knows exactly which ones the target has, and does not send unchanged data. If the target has run a
Merkle tree diff, the source reports existence only for the inodes that differ.
"""

from collections.abc import Sequence
from typing import TypeAlias

import attrs
import msgspec

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionId, VersionVector
from dwd.statemachine.geo.merkle import Leaf
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.region_commands import InodeConflictState, PutRealm, StableCut

ResyncPosition: TypeAlias = tuple[InodeNumber, int]  # resume position: (inode, name hash or byte offset within it)
CopiedRanges: TypeAlias = tuple[tuple[InodeNumber, LogIndex], ...]  # progress of earlier resyncs, as in RegionRecord


class ResyncSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """The source's description of the snapshot that it has opened."""

    upto: LogIndex  # the snapshot's index in the source's log
    realms: tuple[PutRealm, ...]  # all realms known to the source
    seen: VersionVector = ()  # the source's version vector
    tree: int = 0  # merkle.VERSION of its tree; 0: an older source, which always lists every inode
    lasts: tuple[InodeNumber, ...] = ()  # the highest inode number created by each region
    unconfirmed: tuple[RealmId, ...] = ()  # realms that the new primary of an enclosing realm may not know
    merging: tuple[RealmId, ...] | None = None  # realms that are or were active-active; None: no tree excludes them
    cut: StableCut | None = None  # None: not requested, or the source is older

    @property
    def moment(self) -> LogIndex:
        """The source log index up to which rows are sent exactly as the source has them."""
        return self.upto if self.cut is None else self.cut.steady


class ResyncQuery(msgspec.Struct, frozen=True, array_like=True):
    """A request for the inodes or directory entries from `position` through inode `until`."""

    region: RegionId  # the requesting region
    realms: tuple[RealmId, ...]  # the realms that it takes from the source
    roots: tuple[InodeNumber, ...]  # roots of nested realms, whose entries belong to the source
    names: bool  # True: directory entries; False: inodes with their attributes and data ranges
    position: ResyncPosition
    until: InodeNumber
    basis: VersionVector  # the requester's version vector
    copied: LogIndex = LogIndex(0)  # an earlier resync brought these inodes up to this source index
    send_in_full: tuple[InodeNumber, ...] = ()  # send in full: they differ or are absent at the requester
    again: tuple[InodeNumber, ...] = ()  # send even if unchanged, but with changed data only
    differing: tuple[InodeNumber, ...] | None = None  # report existence only for these; None: for all
    suspects: tuple[InodeNumber, ...] = ()  # if set, request only the leaves of those that are unchanged


class FileCopy(msgspec.Struct, frozen=True, array_like=True):
    """An inode with the positions of its data from offset `begin` to `end`."""

    inode: Inode
    xattrs: tuple[tuple[bytes, bytes], ...]  # all of them, if `begin` is 0
    extents: tuple[tuple[int, int, bool], ...] = ()  # (offset, length, whether the requester lacks the data)
    begin: int = 0
    end: int = 0
    contest: InodeConflictState | None = None
    constraints: PutConstraints | None = None  # if it has any


class Listing(msgspec.Struct, frozen=True, array_like=True):
    """All entries of a directory whose name hashes are in [begin, end)."""

    number: InodeNumber
    names: tuple[tuple[bytes, InodeNumber], ...]
    begin: int
    end: int


class ResyncPage(msgspec.Struct, frozen=True, array_like=True):
    """One page of changed rows. `position` is the position at which to resume."""

    position: ResyncPosition
    present: tuple[InodeNumber, ...] = ()  # every requested inode that exists, changed or not
    files: tuple[FileCopy, ...] = ()
    listings: tuple[Listing, ...] = ()
    unchanged: tuple[Leaf, ...] = ()  # the unchanged ones among `ResyncQuery.suspects`


@attrs.frozen
class SuspectInodes:
    """The inodes to transfer even though no change index marks them as changed (dwd.statemachine.geo.comparison)."""

    rows: frozenset[InodeNumber] = frozenset()  # attributes, and the entries of a directory
    content: frozenset[InodeNumber] = frozenset()  # subset for which all data is transferred
    is_partial: bool = False  # more may differ, so any directory may have an entry for an inode to be removed

    def rows_among(self, inodes: Sequence[Inode]) -> tuple[InodeNumber, ...]:
        """Return the numbers of those `inodes` whose rows must be transferred."""
        return tuple(
            inode.number for inode in inodes if inode.number in self.rows or (self.is_partial and inode.is_directory)
        )

    def without_files(self) -> "SuspectInodes":
        """Return a copy without the files that need data. With only the primary's rows, they would appear correct."""
        return SuspectInodes(self.rows - self.content, is_partial=self.is_partial)
