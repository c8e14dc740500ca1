"""What the log says of regions and realms; what one region takes over from another is in commands.py."""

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
    RegionId,
    RegionStanding,
    Seen,
)
from dwd.model.segment import Placed, Segment


class FoundRegions(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """This volume becomes the first region of a new group, and the home of all that is in it."""

    group: bytes  # 16 random bytes
    name: str


class PutRegion(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """Register a region, or say something else of one; one that is removed stays so. See fences.py on `seen`."""

    id: RegionId
    name: str
    addresses: tuple[str, ...]  # where its nodes listen
    volume: VolumeId
    authority: bytes  # PEM: the certificates of its cluster's authority
    standing: RegionStanding
    witness: bool = False  # it votes, and has no data
    seen: LogIndex | None = None


class PutRealm(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Make a realm of a directory, take one over, or say something else of one: its home speaks for it.

    The first epoch is 1, and another home raises it by one.
    """

    id: RealmId
    root: InodeNumber
    home: RegionId
    epoch: int
    mode: RealmMode = RealmMode.HOME
    level: GeoLevel = GeoLevel.LOCAL
    forwards: bool = False  # elsewhere a change is sent to the home; else it is refused (EROFS)
    closed: bool = False  # no changes are taken: another region gets all there is, and takes it over
    above: RealmId = ROOT_REALM  # that it is made in; like what follows found when it is applied
    former: RegionId = NO_REGION  # the home before
    forked: LogIndex = LogIndex(0)  # what the new home had of the outbox of the one before, when it took over
    voters: tuple[RegionId, ...] = ()  # when most of them have lost its home, one of them takes its place; none: nobody
    never_merged: bool = False  # it is not active-active for who says this, and never was; an older region does not say


class EnterRegions(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """This volume, which is empty, becomes a region of a group; what the others have comes by a whole sync."""

    group: bytes
    region: RegionId  # which one it is
    seed: int  # of name hashes: directories have one order everywhere
    regions: tuple[PutRegion, ...]  # all, itself included
    realms: tuple[PutRealm, ...]


class Confirm(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """Say to the others how much we have seen, as every change of an active-active realm does.

    What all have seen need not be remembered.
    """


class SettleChanges(msgspec.Struct, frozen=True, array_like=True, tag=49):
    """Forget some of the changes of active-active realms that all regions have seen: the value says how many."""


class MergeByName(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """From here on a late change takes back those of its own names, and not all of its directory: rows differ by it."""


class Uncover(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """Bytes that missing ones cover were copied to a segment, and are those of their files again."""

    realm: RealmId
    seen: LogIndex  # when they were read: one that has changed since is passed over
    segment: Segment
    pieces: tuple[Placed, ...]


class SettleConflict(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """Somebody has looked at a conflict, and both files are to stay."""

    number: InodeNumber  # of the one that was kept


class Contest(msgspec.Struct, frozen=True, array_like=True):
    """What conflicts have left of an inode, as a whole sync brings it."""

    number: InodeNumber
    conflict: tuple[ConflictKind, int, RegionId, RegionId, InodeNumber, bool] | None  # table x, from `kind` on
    names: tuple[tuple[InodeNumber, bytes, bytes], ...]  # (directory, name, the name that it wanted)


class Cut(msgspec.Struct, frozen=True, array_like=True):
    """A whole sync is of a snapshot without the active-active changes that are not settled (dwd.namespace.cuts)."""

    clock: int  # ns since 1970: later than every change that the home had
    steady: LogIndex  # of its log: rows that were put up to here are in the cut as they are there
    unsettled: Seen | None  # of each region the first change that is left out; None: no cut can be made now


class Acked(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """A region has our outbox up to here; what all have is dropped, some rows at a time: the value says how many."""

    region: RegionId
    index: LogIndex


class AwaitSync(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """A region begins a whole sync of ours: segments that die from here on are kept until it says that it has that."""

    region: RegionId


class CopyAnew(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """The rows of a region's active-active realms are to take the place of ours: no change makes them alike."""

    region: RegionId


class PutOffCopy(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """Other realms go on by their changes while those of this home wait to be copied; or they do so no more."""

    region: RegionId
    is_put_off: bool


class TakeMixture(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """Rows that make a tree of what a whole sync has left of some realms; or this region becomes the home of one."""

    realms: tuple[tuple[RealmId, int], ...]  # each with the epoch that is known of it
    inodes: tuple[Inode, ...] = ()  # as in a Transfer
    entries: tuple[tuple[InodeNumber, bytes, InodeNumber], ...] = ()
    takes: bool = False  # then it names one: a command has one row in the outbox


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """This region goes on standing by another as the home of realms, each in an epoch: it helps nobody else for now.

    The value counts the realms for which that is so.
    """

    region: RegionId
    realms: tuple[tuple[RealmId, int], ...]


class Ballot(msgspec.Struct, frozen=True, array_like=True):
    """A region would be the home of a realm, and says how much it has of the last one."""

    realm: RealmId
    epoch: int  # that it would begin
    region: RegionId
    last: tuple[int, RegionId]  # the epoch and the home that it knows
    reached: LogIndex  # what it has of that home's outbox
    voters: tuple[RegionId, ...]  # as it knows them from there


class CastVote(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """This region stands by another from now on, as the home that a ballot makes of it."""

    ballot: Ballot
    seen: LogIndex  # the last promise that was looked at: its time is over


class EndVoting(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """Nobody decides any more who is the home of a realm: most voters stood by it when they knew that."""

    realm: RealmId
    epoch: int


class GiveWay(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """A third region knows another home in the place of this one, which stands by that until its own word comes."""

    realm: RealmId
    epoch: int
    home: RegionId


class LimitRegion(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """Say how fast bytes may go between this region and another, from one minute of the day (UTC) to another."""

    region: RegionId
    rate: int  # bytes a second; 0: no bound
    begins: int = 0
    ends: int = 0  # the same: all day


class SpendToken(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """A region joins with a token, which lets nobody else in from then on. Spent again by the same, it is done."""

    hash: bytes  # of the secret
    user: bytes  # blake3 of who uses it


# No region decides these alone.
OfAgreement: TypeAlias = (
    Promise | CastVote | EndVoting | GiveWay | Confirm | SettleChanges | MergeByName | SettleConflict
)
# All but those that bring another region's changes or rows.
AboutRegions: TypeAlias = (
    FoundRegions
    | EnterRegions
    | PutRegion
    | LimitRegion
    | PutRealm
    | TakeMixture
    | Acked
    | AwaitSync
    | CopyAnew
    | PutOffCopy
    | SpendToken
    | Uncover
    | OfAgreement
)
