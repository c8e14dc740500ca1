"""The record types of the store's tables, other than those defined in dwd.model.

Each record begins with the log index of its last change.
"""

from enum import IntEnum
from typing import Final, Generic, TypeVar

import msgspec
from msgspec.structs import astuple

from dwd.model.ca import RotationStage
from dwd.model.cluster import Labels, NodeAdminState, ReadLevel
from dwd.model.file_lock import FileLock, LockWait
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
    RegionAdminState,
    RegionId,
    VersionVector,
)
from dwd.model.schedule import Schedule
from dwd.model.scope import Scope
from dwd.model.segment import Extent, PackedRange, Segment
from dwd.model.topology import BrickAdminState, Domain


class VolumeRecord(msgspec.Struct, array_like=True):
    """Table V: the single record of volume counters, modified in place during a command and then stored."""

    changed: LogIndex
    seed: int  # for name hashes
    created: int  # ns since 1970
    epoch: Epoch  # number of daemon starts
    next_number: int  # greater than every inode number ever used
    inodes: int  # orphans included
    stored_bytes: int  # total of the extents in segments
    inline_bytes: int  # total of the inline extents
    read_level: ReadLevel = ReadLevel.STRONG  # default for inodes without their own
    has_read_levels: bool = False  # whether any inode ever had its own
    region: RegionId = NO_REGION  # this region's id
    group: bytes = b""  # 16 random bytes, the same in all regions
    outbox_rows: int = 0
    outbox_bytes: int = 0  # total size of the row values
    outbox_after: LogIndex = LogIndex(0)  # rows up to here were dropped; a region behind it needs a full resync
    clock: int = 0  # ns since 1970: the latest command time; geo-replicated volumes only

    @property
    def used(self) -> int:
        """Bytes of file data."""
        return self.stored_bytes + self.inline_bytes

    @property
    def is_leaving_group(self) -> bool:
        """Whether the volume's group has been dissolved, but its rows have not all been purged."""
        return bool(self.group) and not self.region


class VersionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table v: the single record of the cluster version. Absent at the baseline version."""

    changed: LogIndex
    version: int


class EntryRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table D: a directory entry."""

    changed: LogIndex
    number: InodeNumber
    kind: int  # S_IFMT bits


class XattrRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table X: the value of an extended attribute."""

    changed: LogIndex
    value: bytes


class InlineRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table B: a file's count of inline bytes. Table b: its count of missing bytes."""

    changed: LogIndex
    bytes: int


class TombstoneRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table 5: the rows of table E that begin in [start, end) are no longer part of their file."""

    changed: LogIndex
    start: int
    end: int
    made: LogIndex  # no later snapshot contains those rows


class GenerationsRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table 5: a file's first row, if a truncation has made some of its tombstones obsolete."""

    changed: LogIndex
    generations: tuple[tuple[int, int], ...]  # (offset, generation of the tombstones that end after it), ascending


class SavedIndexRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table 6: the first row, which tells whether the others list all of table o. Those have only `changed`."""

    changed: LogIndex
    is_complete: bool = False


class ContentsRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table T: the file ranges packed into a segment. Every extent in the segment lies within one of them.

    This is separate from the segment's record, which is rewritten whenever some of its data dies.
    """

    changed: LogIndex
    placed: tuple[PackedRange, ...]


class OrphanRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table O: an orphan. Table t: an unnamed file. Table 1: an orphan in the trash. Table 3: a removed link."""

    changed: LogIndex  # of an orphan: when it lost its last link, which decides the snapshots that contain it
    expires: int = 0  # of its row in table 0; 0: it is deleted as soon as no mount holds it
    bytes: int = 0  # in table 1: the space that deleting it is expected to free
    saved: int = 0  # the part of `bytes` that takes no space, because of compression or a cheaper mode


class RemovedSettings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What had been set on a removed file or directory itself."""

    protection: Protection | None = None
    quota: tuple[int, int] | None = None  # the limits on bytes and inodes
    is_partitioned: bool = False


class RemovalRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Table 0: a removed directory entry."""

    changed: LogIndex
    number: InodeNumber
    kind: int  # S_IFMT bits
    size: int  # allocated bytes
    parent: InodeNumber
    name: bytes
    time: int  # ns since 1970
    actor: int  # stands for the process or request that removed it; 0: unknown; -1: that of its entries
    parent_mtime: int  # before the removal
    is_last_link: bool
    settings: RemovedSettings | None  # None: it had none
    is_hidden: bool = False  # it has been restored, or is partly purged
    is_cut: bool = False  # earlier records of the same removal have expired or were purged for space


class TrashUsageRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table 2: the totals of a partition's rows in table 1."""

    changed: LogIndex = LogIndex(0)
    inodes: int = 0
    bytes: int = 0
    saved: int = 0


class CountRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table t: the number of unnamed files. Table u: the excess live bytes of one segment, or of all.

    Table 7: the length of a file's rows in table E, dead ones included, minus its allocated bytes.
    """

    changed: LogIndex
    count: int


class Suspension(IntEnum):
    """Whether a session is suspended."""

    NONE = 0
    SUSPENDED = 1
    LOST_LOCKS = 2  # suspended while it had file locks


class SessionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table M: a session. Outcomes of requests below `first_kept` were received and have been dropped."""

    changed: LogIndex
    label: str
    opened: int  # ns since 1970
    first_kept: RequestNumber
    node: NodeId = NodeId(0)  # the node it is attached to; 0: opened before multi-node support
    daemon: bool = False  # the node's own session
    next_number: InodeNumber = InodeNumber(0)  # first unused reserved inode number
    numbers_end: InodeNumber = InodeNumber(0)  # end of the reserved range (exclusive)
    granted: int = 0  # bytes of free space that no other session may use
    suspension: Suspension = Suspension.NONE
    scope: Scope | None = None


class JournalMark(msgspec.Struct, frozen=True, array_like=True):
    """Table 4: the positions in a session's local journal up to which a partition's changes and data are applied."""

    changed: LogIndex
    changes: int
    data: int


class InodeLeaseState(IntEnum):
    """The state of a lease."""

    HELD = 1
    RECALLED = 2  # another client is waiting for it
    REVOKED = 3  # no longer blocks others; fences its holder's changes until it is returned


class LeaseRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table s: a session's right to cache inodes, or to change them locally."""

    changed: LogIndex
    id: LeaseId
    session: SessionId
    writes: bool
    state: InodeLeaseState
    numbers: tuple[InodeNumber, ...]
    first: InodeNumber = InodeNumber(0)  # first inode number reserved with the lease
    end: InodeNumber = InodeNumber(0)  # end of the reserved range (exclusive); 0: none reserved
    next_number: InodeNumber = InodeNumber(0)  # first unused reserved number
    overtaken: tuple[InodeNumber, ...] = ()  # files that refuse late writes; all do if over LEASE_INODES_MAX
    reclaimed: bool = False  # granted by ReclaimLease
    reserved: tuple[bytes, ...] | None = None  # the names of a shared lease; None for any other


class LockRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table f: one session's locks and waiting requests on one file. See `PutLocks` for the fields."""

    changed: LogIndex
    number: InodeNumber
    session: SessionId
    held: tuple[FileLock, ...]
    waits: tuple[LockWait, ...]
    delegated: bool
    closing: bool


class LockHolderState(IntEnum):
    """The state of a session that has locks."""

    ACTIVE = 1
    EXPIRED = 2  # silent for too long; its locks last until a request conflicts with one
    FENCED = 3  # it has lost all its locks, and its changes are refused until it acknowledges that


class LockHolderRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table k: a session that has rows in table f or is fenced. It changes with every renewal."""

    changed: LogIndex
    session: SessionId
    state: LockHolderState


class EpochRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table Y: the node that opened the epochs from this row to the next. A single node has one row."""

    changed: LogIndex
    node: NodeId


class NewestEpochRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table Z: the latest epoch that a node opened."""

    changed: LogIndex
    epoch: Epoch


class NodeRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table N: a cluster node."""

    changed: LogIndex
    id: NodeId
    name: str
    address: str  # peer listen address
    region: str
    zone: str
    rack: str
    admin_state: NodeAdminState
    witness: bool
    joined: int  # ns since 1970
    since: int  # ns since 1970: when it entered this state

    @property
    def is_present(self) -> bool:
        """Whether the node has not been removed."""
        return self.admin_state is not NodeAdminState.REMOVED

    @property
    def labels(self) -> Labels:
        """The node's region, zone and rack."""
        return Labels(self.region, self.zone, self.rack)

    @property
    def domain(self) -> Domain:
        """The failure domain of the node's bricks."""
        return self.labels.domain(self.name)


class TokenRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table U: a token that admits one node until it expires."""

    changed: LogIndex
    expires: int  # ns since 1970
    node: NodeId = NodeId(0)  # the node that joined with it
    key: bytes = b""  # hash of that node's public key


class CaRotationRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table A: the latest rotation of the cluster's certificate authority. Absent before the first rotation."""

    changed: LogIndex
    stage: RotationStage
    old: bytes  # PEM certificates, never a private key
    new: bytes
    started: int  # ns since 1970
    since: int  # ns since 1970: start of the current stage


class PolicyRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table P: a protection set explicitly on an inode, rather than inherited."""

    changed: LogIndex
    protection: Protection | None  # None: removed from a directory; the row only keeps `previous`
    previous: Protection | None = None  # the prior policy; None: none; equal to `protection`: reverted


class BrickRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table K: a brick."""

    changed: LogIndex
    id: BrickId
    uuid: bytes  # from its superblock
    node: NodeId
    weight: float  # its relative share of placements
    admin_state: BrickAdminState
    domain: str  # failure domain
    note: str  # reason for its admin state
    since: int  # ns since 1970: when it entered this state


class ConversionState(IntEnum):
    """The state of a conversion."""

    RUNNING = 1
    PAUSED = 2


class ConversionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table J: a conversion of everything below an inode to another protection."""

    changed: LogIndex
    number: InodeNumber
    protection: Protection | None  # None: the volume default
    previous: Protection | None  # the prior policy, which a revert restores; equal to `protection`: reverted
    state: ConversionState
    started: int  # ns since 1970


class PendingConversionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table j: a moved file or directory whose data may not have the protection of its new directory."""

    changed: LogIndex
    number: InodeNumber
    parent: InodeNumber
    time: int  # ns since 1970
    others: tuple[Protection | None, ...] = ()  # required by the file's other links; None: the volume default


class ScrubRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table C: the single record of the current or most recent scrub."""

    changed: LogIndex
    started: int  # ns since 1970
    cursor: SegmentId  # every segment up to here has been read
    finished: int  # ns since 1970; 0: in progress
    segments: int
    bytes: int
    damaged: int  # shards


class RegionRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table R: a region of the group, which may be the local one."""

    changed: LogIndex
    id: RegionId
    name: str
    addresses: tuple[str, ...]  # listen addresses of its nodes
    volume: VolumeId
    ca_certificates: bytes  # PEM certificates, never a private key
    admin_state: RegionAdminState
    witness: bool
    joined: int  # ns since 1970
    applied: LogIndex = LogIndex(0)  # the local cursor in its outbox
    acked: LogIndex = LogIndex(0)  # its acknowledged cursor in the local outbox
    partially_resynced: bool = False  # partially resynced from it: a full resync must start or finish
    basis: VersionVector = ()  # the local version vector when that began
    copied: tuple[tuple[InodeNumber, LogIndex], ...] = ()  # (inode, index): inodes up to it are as of that index
    marks: tuple[tuple[LogIndex, LogIndex], ...] = ()  # (its index, local index): history of the cursor
    limits: Schedule = ()  # bandwidth limits for the link to it
    # even while `partially_resynced`, its active-active changes arrive through its outbox rather than as rows
    merging: bool = False
    passed: tuple[RealmId, ...] = ()  # realms that it claimed as primary while they did not exist here
    merged: tuple[tuple[RealmId, LogIndex], ...] = ()  # per-realm positions that override the cursor
    # (file, offset, index): its data before the offset is as of that index; emptied together with `copied`
    copied_parts: tuple[tuple[InodeNumber, int, LogIndex], ...] = ()

    @property
    def is_present(self) -> bool:
        """Whether the region has not been removed."""
        return self.admin_state is not RegionAdminState.REMOVED

    @property
    def has_data(self) -> bool:
        """Whether the region stores data: it has not been removed and is not a witness."""
        return self.is_present and not self.witness


class RealmRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table H: a realm, which is a subtree with a primary region."""

    changed: LogIndex
    id: RealmId
    root: InodeNumber  # 0: dissolved, because a new primary never learned of it
    primary: RegionId
    epoch: int  # increases with each new primary; the higher epoch wins in every region
    mode: RealmMode
    level: GeoLevel
    forwards: bool  # whether other regions forward changes to the primary or refuse them
    is_frozen: bool = False  # accepts no changes while another region catches up to take over
    above: RealmId = ROOT_REALM  # the enclosing realm
    former: RegionId = NO_REGION  # the previous primary
    forked: LogIndex = LogIndex(0)  # the primary's cursor in the previous primary's outbox at promotion
    # the primary's last outbox entry that changed it here, or 0 if none; on the primary, the index of the promotion
    reached: LogIndex = LogIndex(0)
    made: LogIndex = LogIndex(0)  # local log index at which it became known
    diverged_after: LogIndex | None = None  # local changes after this local index diverge from the primary
    diverged_as_primary: bool = False  # this region was the primary then, so its outbox has all those changes
    merges: bool = False  # is or was active-active: changes from other regions may still arrive and be merged
    voters: tuple[RegionId, ...] = ()  # elect a new primary when a majority loses contact; empty: no failover
    former_voters: tuple[RegionId, ...] = ()  # the previous voters
    ended: LogIndex = LogIndex(0)  # on the primary: the outbox index at which their voting ended
    promised: int = 0  # the latest epoch in which this region promised to support a region, possibly itself
    promised_to: RegionId = NO_REGION  # the region that it supports
    renewed: LogIndex = LogIndex(0)  # local log index of the latest promise


class NameRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table n: one directory entry of an inode in an active-active realm."""

    changed: LogIndex
    wanted: bytes = b""  # the intended name, if a conflicting entry took it


class MergedRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table a: a directory that was merged into another with the same name."""

    changed: LogIndex
    number: InodeNumber  # the merged directory


class DocumentRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table d: a JSON document that a service keeps and the state machine does not interpret."""

    changed: LogIndex
    value: bytes


class SnapshotRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table z: a snapshot. It never changes, and contains the state at log index `changed`, which is its id."""

    changed: LogIndex
    name: str
    series: str
    created: int  # ns since 1970
    expires: int  # ns since 1970; 0: never
    next_number: int  # of the inodes numbered from the volume's counter, it contains only those below this
    inodes: int
    barrier: int = 0  # if it spans groups: the write barrier at which each of them created a record

    @property
    def volume_id(self) -> int:
        """The number that identifies the snapshot in every group."""
        return self.barrier or self.changed


class QuotaRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table g: a directory quota. The counters exclude the directory itself, and include unnamed files."""

    changed: LogIndex
    id: int  # the log index of its creation, and the `project` of its inodes
    directory: InodeNumber
    bytes_max: int = 0  # 0: unlimited
    inodes_max: int = 0  # likewise
    bytes: int = 0  # allocated to its inodes, except orphans
    inodes: int = 0  # likewise
    orphan_bytes: int = 0
    unscanned: int = 0  # its rows in table i
    bytes_elsewhere: int = 0  # in the other groups, as last reported
    inodes_elsewhere: int = 0

    @property
    def total_bytes(self) -> int:
        """The bytes that count against the limit."""
        return self.bytes + self.bytes_elsewhere

    @property
    def total_inodes(self) -> int:
        """The inodes that count against the limit."""
        return self.inodes + self.inodes_elsewhere


class QuotaScanRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table i: a directory whose entries have not all been added to a new quota."""

    changed: LogIndex
    directory: InodeNumber
    start: bytes  # the key of table D at which to continue; empty: the first entry


class HoldRecord(msgspec.Struct, frozen=True, array_like=True):
    """A legal hold. It exists while it has inodes."""

    changed: LogIndex
    name: str
    reason: str
    placed: int  # ns since 1970
    inodes: int


class AnyRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The field with which every record begins. Table q: the latest deletion of a snapshot whose rows may remain."""

    changed: LogIndex


_T = TypeVar("_T")


class Format(Generic[_T]):
    """The encoder and decoder for one table's values."""

    def __init__(self, kind: type[_T]) -> None:
        self.decode = msgspec.msgpack.Decoder(kind).decode

    encode = staticmethod(msgspec.msgpack.Encoder().encode)


_encode = msgspec.msgpack.Encoder().encode
_SHORT_INODE: Final = b"\xdc\x00\x12"  # the msgpack header of an array of 18
_VERSION_3_INODE: Final = b"\xdc\x00\x14"  # of 20


class _QuotaFormat(Format[QuotaRecord]):
    """Table g. The usage in other groups is omitted if there is none, which gives the rows of earlier versions."""

    @staticmethod
    def encode(quota: QuotaRecord) -> bytes:
        """Encode a quota."""
        return _encode(quota if quota.bytes_elsewhere or quota.inodes_elsewhere else astuple(quota)[:-2])


class _OrphanFormat(Format[OrphanRecord]):
    """Tables O, t and 1. The fields of the trash are omitted if unused, which gives the rows of earlier versions."""

    @staticmethod
    def encode(orphan: OrphanRecord) -> bytes:
        """Encode an orphan."""
        if not orphan.expires:
            return _encode((orphan.changed,))
        return _encode(orphan if orphan.saved else astuple(orphan)[:-1])


class _TrashUsageFormat(Format[TrashUsageRecord]):
    """Table 2. `saved` is omitted if it is 0, which gives the rows of earlier versions."""

    @staticmethod
    def encode(usage: TrashUsageRecord) -> bytes:
        """Encode the totals."""
        return _encode(usage if usage.saved else astuple(usage)[:-1])


class _RegionFormat(Format[RegionRecord]):
    """Table R. `copied_parts` is omitted if it is empty, which gives the rows of earlier versions."""

    @staticmethod
    def encode(region: RegionRecord) -> bytes:
        """Encode a region."""
        return _encode(region if region.copied_parts else astuple(region)[:-1])


class _SnapshotFormat(Format[SnapshotRecord]):
    """Table z. The barrier is omitted if it is 0, which gives the rows of earlier versions."""

    @staticmethod
    def encode(snapshot: SnapshotRecord) -> bytes:
        """Encode a snapshot."""
        return _encode(snapshot if snapshot.barrier else astuple(snapshot)[:-1])


class _InodeFormat(Format[Inode]):
    """Table I. The fields that cluster versions 3 and 4 added are omitted if they are 0, which gives the older rows."""

    @staticmethod
    def encode(inode: Inode) -> bytes:
        """Encode an inode."""
        raw = _encode(inode)
        if inode.retention:
            return raw
        return _VERSION_3_INODE + raw[3:-1] if inode.content or inode.project else _SHORT_INODE + raw[3:-3]


class _SessionFormat(Format[SessionRecord]):
    """Table M. The fields that cluster version 7 added are omitted if they are 0, which gives the older rows."""

    @staticmethod
    def encode(record: SessionRecord) -> bytes:
        """Encode a session."""
        return _encode(record if record.scope else astuple(record)[: -1 if record.granted or record.suspension else -3])


class _LeaseFormat(Format[LeaseRecord]):
    """Table s. The fields that cluster version 7 added are omitted if unused, which gives the older rows."""

    @staticmethod
    def encode(record: LeaseRecord) -> bytes:
        """Encode a lease."""
        return _encode(record if record.reserved is not None else astuple(record)[: -1 if record.reclaimed else -2])


VOLUME = Format(VolumeRecord)
VERSION = Format(VersionRecord)
INODE = _InodeFormat(Inode)
ENTRY = Format(EntryRecord)
XATTR = Format(XattrRecord)
EXTENT = Format(Extent)
TOMBSTONE = Format(TombstoneRecord)
GENERATIONS = Format(GenerationsRecord)
SAVED_INDEX = Format(SavedIndexRecord)
INLINE = Format(InlineRecord)
SEGMENT = Format(Segment)
CONTENTS = Format(ContentsRecord)
ORPHAN = _OrphanFormat(OrphanRecord)
REMOVAL = Format(RemovalRecord)
TRASH_USAGE = _TrashUsageFormat(TrashUsageRecord)
COUNT = Format(CountRecord)
SESSION = _SessionFormat(SessionRecord)
JOURNAL_MARK = Format(JournalMark)
LEASE = _LeaseFormat(LeaseRecord)
LOCK = Format(LockRecord)
LOCK_HOLDER = Format(LockHolderRecord)
EPOCH = Format(EpochRecord)
NEWEST_EPOCH = Format(NewestEpochRecord)
NODE = Format(NodeRecord)
TOKEN = Format(TokenRecord)
CA_ROTATION = Format(CaRotationRecord)
POLICY = Format(PolicyRecord)
BRICK = Format(BrickRecord)
CONVERSION = Format(ConversionRecord)
ARRIVAL = Format(PendingConversionRecord)
SCRUB = Format(ScrubRecord)
REGION = _RegionFormat(RegionRecord)
REALM = Format(RealmRecord)
NAME = Format(NameRecord)
MERGED = Format(MergedRecord)
DOCUMENT = Format(DocumentRecord)
SNAPSHOT = _SnapshotFormat(SnapshotRecord)
QUOTA = _QuotaFormat(QuotaRecord)
QUOTA_SCAN = Format(QuotaScanRecord)
ANY = Format(AnyRecord)
