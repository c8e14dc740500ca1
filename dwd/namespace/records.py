"""The values of the store's tables that are not nouns of the model.

Each begins with the log index of its last change.
"""

from enum import IntEnum
from typing import Generic, TypeVar

import msgspec

from dwd.model.authority import RotationStage
from dwd.model.cluster import Labels, NodeStanding, ReadLevel
from dwd.model.ids import (
    BrickId,
    Epoch,
    InodeNumber,
    LeaseId,
    LogIndex,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    VolumeId,
)
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.region import (
    NO_REGION,
    ROOT_REALM,
    GeoLevel,
    RealmId,
    RealmMode,
    RegionId,
    RegionStanding,
    Seen,
)
from dwd.model.schedule import Schedule
from dwd.model.segment import Extent, Placed, Segment
from dwd.model.topology import Domain, Standing


class VolumeRecord(msgspec.Struct, array_like=True):
    """Table V: the one record that counts. Changed in place while a command is applied, then put."""

    changed: LogIndex
    seed: int  # of name hashes
    created: int  # ns since 1970
    epoch: Epoch  # starts of the daemon
    next_number: int  # every inode number ever used lies below it
    inodes: int  # orphans included
    stored_bytes: int  # of extents in segments
    inline_bytes: int  # of extents inline
    read_level: ReadLevel = ReadLevel.STRONG  # of what has none of its own
    has_read_levels: bool = False  # whether anything ever had one of its own
    region: RegionId = NO_REGION  # which one this is
    group: bytes = b""  # 16 random bytes, the same in all regions
    outbox_rows: int = 0
    outbox_bytes: int = 0  # of their values
    outbox_after: LogIndex = LogIndex(0)  # rows up to here were dropped: whoever has less needs a whole sync
    clock: int = 0  # ns since 1970: the latest time of a command, where there are regions

    @property
    def used(self) -> int:
        """Bytes of file data."""
        return self.stored_bytes + self.inline_bytes


class EntryRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table D: where a name leads."""

    changed: LogIndex
    number: InodeNumber
    kind: int  # S_IFMT bits


class XattrRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table X."""

    changed: LogIndex
    value: bytes


class InlineRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table B: how many inline bytes a file has. Table b: how many of its bytes are missing."""

    changed: LogIndex
    bytes: int


class ContentsRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table T: what was packed into a segment; extents only ever shrink within these ranges.

    Apart from the segment's own record, which is written anew whenever bytes of it die.
    """

    changed: LogIndex
    placed: tuple[Placed, ...]


class OrphanRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table O."""

    changed: LogIndex


class SessionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table M. `first_kept`: outcomes of requests below it are forgotten, for the session has seen them."""

    changed: LogIndex
    label: str
    opened: int  # ns since 1970
    first_kept: RequestNumber
    node: NodeId = NodeId(0)  # that it hangs on; 0: of before there were several
    daemon: bool = False  # it is the node's own
    next_number: InodeNumber = InodeNumber(0)  # of the inode numbers that it was lent, the first that is not used
    numbers_end: InodeNumber = InodeNumber(0)  # behind the last of them


class LeaseStanding(IntEnum):
    """How far a lease is on its way out."""

    HELD = 1
    RECALLED = 2  # somebody waits for it
    REVOKED = 3  # nobody waits any more; it is a fence for what its holder did under it, until it is returned


class LeaseRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table s: a session's right to cache inodes, or to change them by itself."""

    changed: LogIndex
    id: LeaseId
    session: SessionId
    writes: bool
    standing: LeaseStanding
    numbers: tuple[InodeNumber, ...]
    first: InodeNumber = InodeNumber(0)  # of the numbers that were lent with it
    end: InodeNumber = InodeNumber(0)  # behind the last of them; 0: none were
    next_number: InodeNumber = InodeNumber(0)  # the first of them that is not used
    overtaken: tuple[InodeNumber, ...] = ()  # files that take no late bytes; beyond LEASE_INODES_MAX: none does


class EpochRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table Y: who opened the epochs from here on, up to the next row: in a group of one there is one row."""

    changed: LogIndex
    node: NodeId


class NewestEpochRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table Z: the last epoch that a node opened."""

    changed: LogIndex
    epoch: Epoch


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table N: a node, as every other is to know it."""

    changed: LogIndex
    id: NodeId
    name: str
    address: str  # where it listens for the others
    region: str
    zone: str
    rack: str
    standing: NodeStanding
    witness: bool
    joined: int  # ns since 1970
    since: int  # ns since 1970: how long it stands so

    @property
    def is_present(self) -> bool:
        """Whether it was not removed."""
        return self.standing is not NodeStanding.REMOVED

    @property
    def labels(self) -> Labels:
        """Where it stands."""
        return Labels(self.region, self.zone, self.rack)

    @property
    def domain(self) -> Domain:
        """What its bricks are lost together with."""
        return self.labels.domain(self.name)


class TokenRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table U: a token that lets one node join, until it expires."""

    changed: LogIndex
    expires: int  # ns since 1970
    node: NodeId = NodeId(0)  # that joined with it
    key: bytes = b""  # of that node


class AuthorityRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table A: the one record of the last change of the cluster's authority; none before the first."""

    changed: LogIndex
    stage: RotationStage
    old: bytes  # PEM, certificates: no key is ever here
    new: bytes
    begun: int  # ns since 1970
    since: int  # ns since 1970: of the stage


class PolicyRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table P: a protection that was set on this inode itself, and not handed down to it."""

    changed: LogIndex
    protection: Protection | None  # None: it was taken away from a directory, and the row only remembers it
    previous: Protection | None = None  # what was set on it before; None: nothing; as now: it was reverted


class BrickRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table K: a brick, as every node is to know it."""

    changed: LogIndex
    id: BrickId
    uuid: bytes  # of its superblock
    node: NodeId
    weight: float  # its share of what is placed
    standing: Standing
    domain: str  # bricks of one domain share a fate
    note: str  # why it stands so
    since: int  # ns since 1970: how long it stands so


class ConversionState(IntEnum):
    """What a conversion is at."""

    RUNNING = 1
    PAUSED = 2


class ConversionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table J: everything below an inode is on its way to another protection."""

    changed: LogIndex
    number: InodeNumber
    protection: Protection | None  # None: the volume's
    previous: Protection | None  # the policy that stood there before: what revert goes back to; as now: it was reverted
    state: ConversionState
    started: int  # ns since 1970


class ArrivalRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table j: a file or directory whose bytes may have another protection than the directory that it came into."""

    changed: LogIndex
    number: InodeNumber
    parent: InodeNumber
    time: int  # ns since 1970
    others: tuple[Protection | None, ...] = ()  # that other names of the file ask for; None: the volume's


class ScrubRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table C: the one record of the scrub under way, or of the last one."""

    changed: LogIndex
    started: int  # ns since 1970
    cursor: SegmentId  # every segment up to here has been read
    finished: int  # ns since 1970; 0: it is under way
    segments: int
    bytes: int
    damaged: int  # shards


class RegionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table R: a region, this one too, as every node is to know it."""

    changed: LogIndex
    id: RegionId
    name: str
    addresses: tuple[str, ...]  # where its nodes listen
    volume: VolumeId
    authority: bytes  # PEM, certificates: no key is ever here
    standing: RegionStanding
    witness: bool
    joined: int  # ns since 1970
    applied: LogIndex = LogIndex(0)  # how far we have its outbox
    acked: LogIndex = LogIndex(0)  # how far it has ours
    torn: bool = False  # what we have of it is no moment of it: a whole sync has to come, or to end
    basis: Seen = ()  # what we had of all regions when that began
    copied: tuple[tuple[InodeNumber, LogIndex], ...] = ()  # inodes up to this one are as of that index of its log
    marks: tuple[tuple[LogIndex, LogIndex], ...] = ()  # (of its log, of ours): how far we had it, and when
    limits: Schedule = ()  # how fast bytes may go between it and us
    merging: bool = (
        False  # though it is torn, what it does in active-active realms comes by its outbox, and not as rows
    )
    passed: tuple[RealmId, ...] = ()  # it was their home, by its word, while they were no realms here
    merged: tuple[tuple[RealmId, LogIndex], ...] = ()  # these have its changes so far, whatever the cursor says

    @property
    def is_present(self) -> bool:
        """Whether it was not removed."""
        return self.standing is not RegionStanding.REMOVED

    @property
    def has_data(self) -> bool:
        """Whether it is present, and no witness."""
        return self.is_present and not self.witness


class RealmRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table H: a subtree, and which region is its home."""

    changed: LogIndex
    id: RealmId
    root: InodeNumber  # 0: it was made where nobody could know of it in time, and is no more
    home: RegionId
    epoch: int  # rises with every new home: of two the greater is right, in every region
    mode: RealmMode
    level: GeoLevel
    forwards: bool  # elsewhere a change is sent to the home; else it is refused
    closed: bool = False  # no changes are taken: another region gets all there is, and takes it over
    above: RealmId = ROOT_REALM  # that it was made in
    former: RegionId = NO_REGION  # the home before
    forked: LogIndex = LogIndex(0)  # what the home had of the outbox of the one before, when it took over
    reached: LogIndex = LogIndex(
        0
    )  # the last entry of its home's outbox that changed it here; at home: the taking over
    made: LogIndex = LogIndex(0)  # of our log, when we first knew it
    stray: LogIndex | None = None  # what changed of it here behind this index of our log is not as its home has it
    strays_are_ours: bool = False  # we were its home then: our outbox has every one of these changes
    merges: bool = False  # it is or was active-active: changes of others may still come, and find their places
    voters: tuple[RegionId, ...] = ()  # when most of them have lost its home, one of them takes its place; none: nobody
    former_voters: tuple[RegionId, ...] = ()  # who did so last
    ended: LogIndex = LogIndex(0)  # of our outbox, at home: since when they do so no more
    promised: int = 0  # the latest epoch in which we gave another region our word, or ourselves
    promised_to: RegionId = NO_REGION  # which one
    renewed: LogIndex = LogIndex(0)  # of our log: when we did last


class NameRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table n: one name of an inode in an active-active realm."""

    changed: LogIndex
    wanted: bytes = b""  # it stands beside another that has this name


class MergedRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table a: a directory that was made under a name that another had."""

    changed: LogIndex
    number: InodeNumber  # of the one that both are now


_T = TypeVar("_T")


class Format(Generic[_T]):
    """Encoder and decoder of one table's values."""

    def __init__(self, kind: type[_T]) -> None:
        self.decode = msgspec.msgpack.Decoder(kind).decode

    encode = staticmethod(msgspec.msgpack.Encoder().encode)


VOLUME = Format(VolumeRecord)
INODE = Format(Inode)
ENTRY = Format(EntryRecord)
XATTR = Format(XattrRecord)
EXTENT = Format(Extent)
INLINE = Format(InlineRecord)
SEGMENT = Format(Segment)
CONTENTS = Format(ContentsRecord)
ORPHAN = Format(OrphanRecord)
SESSION = Format(SessionRecord)
LEASE = Format(LeaseRecord)
EPOCH = Format(EpochRecord)
NEWEST_EPOCH = Format(NewestEpochRecord)
NODE = Format(NodeRecord)
TOKEN = Format(TokenRecord)
AUTHORITY = Format(AuthorityRecord)
POLICY = Format(PolicyRecord)
BRICK = Format(BrickRecord)
CONVERSION = Format(ConversionRecord)
ARRIVAL = Format(ArrivalRecord)
SCRUB = Format(ScrubRecord)
REGION = Format(RegionRecord)
REALM = Format(RealmRecord)
NAME = Format(NameRecord)
MERGED = Format(MergedRecord)
