"""Log commands for regions and realms. Those that carry replicated data are in dwd.statemachine.schema.commands."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber, LogIndex, VolumeId
from dwd.model.inode import Inode
from dwd.model.region import (
    NO_REGION,
    ROOT_REALM,
    ConflictKind,
    GeoLevel,
    RealmId,
    RealmMode,
    RegionAdminState,
    RegionId,
    VersionVector,
)
from dwd.model.segment import PackedRange, Segment
from dwd.statemachine.schema.constraint_commands import PutConstraints


class CreateRegionGroup(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Make this volume the first region of a new group, and the primary of all its contents."""

    group: bytes  # 16 random bytes
    name: str


class PutRegion(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """Register or update a region. Removal is permanent. For `seen`, see dwd.statemachine.schema.version_check."""

    id: RegionId
    name: str
    addresses: tuple[str, ...]  # listen addresses of its nodes
    volume: VolumeId
    ca_certificates: bytes  # PEM certificates of its cluster's CA
    admin_state: RegionAdminState
    witness: bool = False  # votes but stores no data
    seen: LogIndex | None = None


class PutRealm(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Create a realm from a directory, take one over, or update one. Only its primary issues this command.

    The first epoch is 1, and each new primary increments it.
    """

    id: RealmId
    root: InodeNumber
    primary: RegionId
    epoch: int
    mode: RealmMode = RealmMode.HOME
    level: GeoLevel = GeoLevel.LOCAL
    forwards: bool = False  # whether other regions forward changes to the primary or refuse them (EROFS)
    is_frozen: bool = False  # accepts no changes while another region catches up to take over
    above: RealmId = ROOT_REALM  # the enclosing realm; determined on apply, like the next two fields
    former: RegionId = NO_REGION  # the previous primary
    forked: LogIndex = LogIndex(0)  # the new primary's cursor in the previous primary's outbox at promotion
    voters: tuple[RegionId, ...] = ()  # elect a new primary when a majority loses contact; empty: no failover
    never_merged: bool = False  # it was never active-active for the sender; older regions leave this unset


class JoinRegionGroup(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """Make this empty volume a region of an existing group. A full resync then delivers the contents."""

    group: bytes
    region: RegionId  # this region's id
    seed: int  # for name hashes, so that directories have the same order everywhere
    regions: tuple[PutRegion, ...]  # all regions, including this one
    realms: tuple[PutRealm, ...]


class DissolveRegionGroup(msgspec.Struct, frozen=True, array_like=True, tag=120):
    """Make the last region of a group a standalone volume. `PurgeRegionRows` must follow."""

    group: bytes


class PurgeRegionRows(msgspec.Struct, frozen=True, array_like=True, tag=121):
    """Remove a batch of the rows that a dissolved group has left, or move a batch of inodes to the root realm."""

    group: bytes
    after: InodeNumber  # the inodes up to this one are done


class Confirm(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """Report this region's version vector to the others, as every active-active change also does.

    Changes that all regions have seen can then be pruned.
    """


class PruneStableChanges(msgspec.Struct, frozen=True, array_like=True, tag=49):
    """Prune a batch of active-active changes that all regions have seen. The outcome's value is their number."""


class MergeByName(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """Enable per-entry ordering: a late change rolls back only changes to the same names, not the whole directory.

    This is a logged command because it affects the stored rows.
    """


class RestoreShadowed(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """Restore shadowed extents, already copied to a new segment, as the data of their files."""

    realm: RealmId
    seen: LogIndex  # index at which they were read; any that changed since is skipped
    segment: Segment
    pieces: tuple[PackedRange, ...]


class MarkConflictResolved(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """Mark a conflict as resolved, keeping both files."""

    number: InodeNumber  # the preserved inode


class InodeConflictState(msgspec.Struct, frozen=True, array_like=True):
    """The conflict state of an inode, as sent in a full resync."""

    number: InodeNumber
    conflict: tuple[ConflictKind, int, RegionId, RegionId, InodeNumber, bool] | None  # table x, from `kind` on
    names: tuple[tuple[InodeNumber, bytes, bytes], ...]  # (directory, name, intended name)


class StableCut(msgspec.Struct, frozen=True, array_like=True):
    """A stable cut: a resync snapshot without the unstable active-active changes (dwd.statemachine.geo.stable_cut)."""

    clock: int  # ns since 1970: later than every change that the primary had
    steady: LogIndex  # rows last written up to this index of the primary's log are unaffected by the cut
    unsettled: VersionVector | None  # each region's first excluded change; None: no cut is possible now


class Acked(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """Record that a region has the local outbox up to `index`, and drop a batch of rows that all regions have.

    The outcome's value is the number of rows dropped.
    """

    region: RegionId
    index: LogIndex


class AwaitSync(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """Record that a region is starting a full resync. Segments that die are kept until it acknowledges the end."""

    region: RegionId


class ScheduleCopy(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """Schedule a fresh copy of a region's active-active realms, because no change can reconcile them."""

    region: RegionId


class DeferCopy(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """Defer or resume the copy from a primary. While it is deferred, other realms keep merging changes."""

    region: RegionId
    is_deferred: bool


class PromotePartialResync(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """One step of a forced promotion: repair the tree of partially resynced realms, or become primary of one."""

    realms: tuple[tuple[RealmId, int], ...]  # (realm, its known epoch)
    inodes: tuple[Inode, ...] = ()  # as in a Transfer
    entries: tuple[tuple[InodeNumber, bytes, InodeNumber], ...] = ()
    takes: bool = False  # become the primary; names one realm, because a command has one outbox row
    constraints: tuple[PutConstraints, ...] = ()  # as in a Transfer


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """Renew this region's promise to support only `region` as primary of some realms, each in a given epoch.

    The outcome's value is the number of realms for which the promise was renewed.
    """

    region: RegionId
    realms: tuple[tuple[RealmId, int], ...]


class Ballot(msgspec.Struct, frozen=True, array_like=True):
    """A region's candidacy for primary of a realm, with its position in the last primary's outbox."""

    realm: RealmId
    epoch: int  # the epoch that it would start
    region: RegionId
    last: tuple[int, RegionId]  # the latest epoch and primary that it knows
    reached: LogIndex  # its cursor in that primary's outbox
    voters: tuple[RegionId, ...]  # the voters, as it learned them from that primary


class CastVote(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """Vote for the candidate on a ballot, and support it as primary from now on."""

    ballot: Ballot
    seen: LogIndex  # index of the last promise, which the proposer found expired


class EndVoting(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """End automatic failover for a realm, once a majority of its voters have confirmed that they know."""

    realm: RealmId
    epoch: int


class YieldPrimary(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """Step down for a new primary reported by a third region, until that primary's own update arrives."""

    realm: RealmId
    epoch: int
    primary: RegionId


class LimitRegion(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """Limit the bandwidth to another region between two minutes of the day (UTC)."""

    region: RegionId
    rate: int  # bytes per second; 0: unlimited
    begins: int = 0
    ends: int = 0  # equal to `begins`: all day


class SpendToken(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """Consume a region's join token, so that it admits no other region. A retry by the same user succeeds."""

    hash: bytes  # hash of the secret
    user: bytes  # blake3 of the joining region's identity


# Commands that are part of an agreement between regions.
AgreementOperation: TypeAlias = (
    Promise | CastVote | EndVoting | YieldPrimary | Confirm | PruneStableChanges | MergeByName | MarkConflictResolved
)
# All region commands except those that carry another region's changes or rows.
RegionControlOperation: TypeAlias = (
    CreateRegionGroup
    | JoinRegionGroup
    | DissolveRegionGroup
    | PurgeRegionRows
    | PutRegion
    | LimitRegion
    | PutRealm
    | PromotePartialResync
    | Acked
    | AwaitSync
    | ScheduleCopy
    | DeferCopy
    | SpendToken
    | RestoreShadowed
    | AgreementOperation
)
