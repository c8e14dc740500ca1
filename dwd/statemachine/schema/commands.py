"""Log commands, which carry every choice that apply() must not make itself.

A command is logged and replayed, whereas a request (dwd.wire.messages) comes from a client. Tags and field order are
part of the stored format: append new fields and never change existing ones (docs/reference/formats.md).
"""

from typing import TypeAlias

import msgspec

from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState, ReadLevel
from dwd.model.file_lock import FileLock, LockWait
from dwd.model.ids import BrickId, InodeNumber, LeaseId, LogIndex, NodeId, RequestNumber, SegmentId, SessionId
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.region import RegionId, VersionVector
from dwd.model.scope import Scope
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.file_commands import (
    Allocate,
    FileOperation,
    MakeUnmetered,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
    ReplaceOnCredit,
)
from dwd.statemachine.schema.partition_commands import PartitionOperation
from dwd.statemachine.schema.protection_commands import PutDocument, SnapshotOperation
from dwd.statemachine.schema.quota_commands import QuotaOperation
from dwd.statemachine.schema.records import ConversionState
from dwd.statemachine.schema.region_commands import (
    Confirm,
    InodeConflictState,
    MarkConflictResolved,
    PutRealm,
    RegionControlOperation,
    StableCut,
)
from dwd.statemachine.schema.repair_commands import RepairOperation
from dwd.statemachine.schema.retention_commands import RetentionOperation


class MakeNode(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Create a file, directory, symbolic link or special file under an unused name.

    `masked` holds the permission bits that the creator's umask removed from the mode. They are restored if the parent
    has a default ACL, because the umask does not apply there. A version that ignores this field grants fewer
    permissions, never more.
    """

    parent: InodeNumber
    name: bytes
    number: InodeNumber
    mode: int
    uid: int
    gid: int
    device: int = 0
    target: bytes = b""
    masked: int = 0


class Link(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Create a hard link."""

    number: InodeNumber
    parent: InodeNumber
    name: bytes


class Unlink(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Remove a directory entry that does not refer to a directory."""

    parent: InodeNumber
    name: bytes


class RemoveDirectory(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Remove an empty directory."""

    parent: InodeNumber
    name: bytes


class UnlinkBy(Unlink, frozen=True, array_like=True, tag=170):
    """An Unlink that tells the trash which removals belong together. Requires cluster version TRASH."""

    actor: int


class RemoveDirectoryBy(RemoveDirectory, frozen=True, array_like=True, tag=171):
    """The same for RemoveDirectory."""

    actor: int


RemovalBy: TypeAlias = UnlinkBy | RemoveDirectoryBy


def without_actor(removal: RemovalBy) -> Unlink | RemoveDirectory:
    """Return a removal in the form that is applied, and that other regions receive."""
    return (Unlink if type(removal) is UnlinkBy else RemoveDirectory)(removal.parent, removal.name)


class Rename(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Rename an entry. `exchange` swaps two entries; `replace` allows the target to exist."""

    parent: InodeNumber
    name: bytes
    new_parent: InodeNumber
    new_name: bytes
    replace: bool = True
    exchange: bool = False


class LeaveWhiteout(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """Rename an entry and leave a whiteout in its place: a character device 0:0 with no permissions.

    This is not a field of Rename, because a version that ignored the field would rename without leaving a whiteout, and
    the removed file would reappear.
    """

    parent: InodeNumber
    name: bytes
    new_parent: InodeNumber
    new_name: bytes
    replace: bool
    number: InodeNumber  # inode number of the whiteout
    uid: int
    gid: int


class SetAttributes(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Set every attribute that is not None. With `privileged`, a truncate keeps setuid and setgid."""

    number: InodeNumber
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime: int | None = None
    mtime: int | None = None
    privileged: bool = False


class SetXattr(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Set an extended attribute. `create` and `replace` correspond to XATTR_CREATE and XATTR_REPLACE."""

    number: InodeNumber
    name: bytes
    value: bytes
    create: bool = False
    replace: bool = False


class RemoveXattr(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Remove an extended attribute."""

    number: InodeNumber
    name: bytes


class FileData(msgspec.Struct, frozen=True, array_like=True):
    """One file's part of a StoreData: segment ranges, inline data and deferred timestamps."""

    number: InodeNumber
    ranges: tuple[tuple[int, int, int], ...] = ()  # (file offset, length, offset in the segment)
    inline: tuple[tuple[int, bytes], ...] = ()  # (file offset, bytes)
    mtime: int | None = None
    atime: int | None = None


class StoreData(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Commit file data that is durable on bricks or carried inline. Files that no longer exist are skipped.

    Sealed files are skipped too, unless only their access time changes. The outcome's value is their number.
    """

    segment: Segment | None
    files: tuple[FileData, ...]


class AppendData(StoreData, frozen=True, array_like=True, tag=68):
    """A StoreData whose data is moved to the end of its file. Other regions receive the resulting StoreData."""


class Relocation(msgspec.Struct, frozen=True, array_like=True):
    """An extent whose data was copied to a new location. Ignored if the extent was modified after `changed`."""

    number: InodeNumber
    offset: int
    length: int
    changed: int  # the extent's change index when it was read
    at: int  # offset in the new segment


class Relocate(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Point extents at a segment that the compactor or the inline mover has written."""

    segment: Segment
    moves: tuple[Relocation, ...]


class Reap(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Move orphans that no mount holds open to the trash, or delete them, a bounded number of extents at a time."""

    numbers: tuple[InodeNumber, ...]


class ReapTombstones(msgspec.Struct, frozen=True, array_like=True, tag=190):
    """Remove a bounded number of the dead extents of some files. Requires cluster version BOUNDED_COMMANDS."""

    numbers: tuple[InodeNumber, ...]


class PurgeTrash(msgspec.Struct, frozen=True, array_like=True, tag=172):
    """Delete rows of table 0 with their orphans. The outcome's value is the number that need another command."""

    keys: tuple[bytes, ...]
    hidden: tuple[bytes, ...] = ()  # rows that are only hidden, because other rows depend on them
    cut: tuple[bytes, ...] = ()  # rows that continue a removal whose beginning this command purges


class RecountTrash(msgspec.Struct, frozen=True, array_like=True, tag=185):
    """Correct the space that purging files would free. Requires cluster version TRASH_RECOUNTS."""

    files: tuple[tuple[InodeNumber, int, int], ...]  # each with `bytes` and `saved` for its row of table 1


class ForgetSegments(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Delete the records of dead segments whose shards have been removed."""

    segments: tuple[SegmentId, ...]


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Open a mount's session, or reattach it to a node. Its outcomes are kept until CloseSession."""

    session: SessionId
    label: str
    node: NodeId = NodeId(0)  # the node it is attached to; 0: logged before multi-node support
    daemon: bool = False  # the node's own session: it holds no orphans and has no grace period


class OpenScopedSession(OpenSession, frozen=True, array_like=True, tag=146):
    """Like OpenSession, and confine all later commands of the session to a scope."""

    scope: Scope | None = None


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Close a mount's session permanently."""

    session: SessionId


class SuspendSession(CloseSession, frozen=True, array_like=True, tag=140):
    """Close the session of a mount that may return, but keep its outcomes, so that OpenSession can resume it."""


class ReserveSpace(msgspec.Struct, frozen=True, array_like=True, tag=141):
    """Replace the session's space grant with one of at most `wanted` bytes. The outcome's value is its size."""

    wanted: int
    free: int = 0  # the free space of the volume, as the mount's node has measured it


class MarkJournal(msgspec.Struct, frozen=True, array_like=True, tag=186):
    """Advance the mark of a mount's local journal, as far as the preceding steps of the batch have final outcomes."""

    owner: SessionId  # the journal's session; empty for the requesting one
    partition: int
    position: int
    first: RequestNumber  # of the batch's steps
    changes: int  # the number of steps before its data
    has_data: bool


class OpenEpoch(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Record a daemon start. The outcome's value is an epoch unique to that start."""

    node: NodeId = NodeId(0)  # 0: logged before multi-node support


class MakeVolume(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The first command of a volume: create the root directory and set the seed for name hashes."""

    seed: int
    uid: int
    gid: int
    mode: int


class RaiseVersion(msgspec.Struct, frozen=True, array_like=True, tag=64):
    """Raise the cluster version. A lower or equal version changes nothing."""

    version: int
    nodes: tuple[NodeId, ...] | None = None  # the nodes known to support it; if set, any other node blocks the change


class SetProtection(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Set the inherited protection of one file or directory, unless it has its own policy. Times are unchanged."""

    number: InodeNumber
    protection: Protection | None  # None: the volume default
    changed: LogIndex = LogIndex(0)  # ignored if the inode changed since, as it may have moved; 0: unconditional


class SetPolicy(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Set an explicit protection policy on a directory or file. None removes it, so that it inherits again."""

    number: InodeNumber
    protection: Protection | None
    reverts: bool = False  # restores the previous policy; the current one does not become a revert target


class MigrateShards(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Record that shards of a segment have migrated. Refused if the segment's bricks are no longer `old`."""

    segment: SegmentId
    old: tuple[BrickId, ...]
    new: tuple[BrickId, ...]


class ReencodeSegment(msgspec.Struct, frozen=True, array_like=True, tag=82):
    """Record that a segment has moved to or from a bucket. Refused if its bricks are no longer `old`.

    It requires cluster version EXTERNAL_STORAGE.
    """

    segment: SegmentId
    old: tuple[BrickId, ...]
    protection: Protection
    new: tuple[BrickId, ...]


class PutBrick(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Register or update a brick. Removal is permanent. For `seen`, see dwd.statemachine.schema.version_check."""

    id: BrickId
    uuid: bytes
    node: NodeId
    weight: float
    admin_state: BrickAdminState
    domain: str
    note: str
    seen: LogIndex | None = None


class PutConversion(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Start or update a conversion. For `seen`, see dwd.statemachine.schema.version_check."""

    number: InodeNumber
    protection: Protection | None
    previous: Protection | None
    state: ConversionState
    seen: LogIndex | None = None


class DropConversion(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Delete a finished conversion or pending-conversion row if it matches `seen` (see `version_check`).

    It is not an error if there is none.
    """

    number: InodeNumber
    seen: LogIndex | None = None


class RecordScrub(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Record scrub progress."""

    started: int  # ns since 1970
    cursor: SegmentId
    finished: int  # ns since 1970; 0: in progress
    segments: int
    bytes: int
    damaged: int


class PutNode(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Register the first node, or update a node. Removal is permanent. For `seen`, see `version_check`."""

    id: NodeId
    name: str
    address: str
    region: str
    zone: str
    rack: str
    admin_state: NodeAdminState
    witness: bool
    seen: LogIndex | None = None


class PutToken(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """Add a join token for one node, and delete expired tokens."""

    hash: bytes  # blake3 of the secret
    expires: int  # ns since 1970


class UseToken(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Join a node with a token. The outcome's value is its id; a retry with the same key gets the same id."""

    hash: bytes
    name: str
    address: str
    region: str
    zone: str
    rack: str
    witness: bool
    key: bytes  # blake3 of the public key that the node will authenticate with


class SetReadLevel(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """Set the read level of some inodes, skipping those that no longer exist. Times are unchanged."""

    numbers: tuple[InodeNumber, ...]
    level: ReadLevel | None  # None: the volume default


class SetVolumeReadLevel(msgspec.Struct, frozen=True, array_like=True, tag=28):
    """Set the read level for inodes that have none of their own."""

    level: ReadLevel


class BeginRotation(msgspec.Struct, frozen=True, array_like=True, tag=29):
    """Start rotating to a new certificate authority. All of `nodes` have its key, which is never logged."""

    old: bytes  # PEM certificates
    new: bytes
    nodes: tuple[NodeId, ...]  # refused if a current node is not listed
    seen: LogIndex  # change index of the CA record (dwd.statemachine.schema.version_check)


class AdvanceRotation(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Advance a CA rotation after every node has completed the previous stage.

    Refused if the CA record no longer matches `seen` (dwd.statemachine.schema.version_check).
    """

    stage: RotationStage
    seen: LogIndex


class TakeNumbers(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """Reserve inode numbers for a session, replacing its unused ones. The outcome's value is the first number.

    The session must use them in ascending order.
    """

    number: InodeNumber  # first number of the range
    count: int


# User-visible operations, which are written to the outbox and applied by other regions.


class MakeNodes(msgspec.Struct, frozen=True, array_like=True, tag=143):
    """Create inodes with reserved numbers, and then set attributes other than sizes. Each part has its timestamp.

    The outcome has the changed inodes. Its value is the errno of the first part that was refused, or 0.
    A volume with regions fences the session instead, which then replays its changes one by one.
    """

    nodes: tuple[tuple[MakeNode, int], ...]
    attributes: tuple[tuple[SetAttributes, int], ...] = ()

    @property
    def parts(self) -> tuple[tuple[MakeNode | SetAttributes, int], ...]:
        """All parts, in order."""
        return (*self.nodes, *self.attributes)


class TakeLease(msgspec.Struct, frozen=True, array_like=True, tag=60):
    """Grant a session a lease on those of `numbers` that are available to it.

    The outcome's value is the lease id, or 0 if nothing was granted. A write lease may also reserve `count` inode
    numbers, and then covers the inodes created with them.
    """

    numbers: tuple[InodeNumber, ...]
    writes: bool
    count: int = 0
    first: InodeNumber = InodeNumber(0)  # first reserved inode number


class ShareDirectory(TakeLease, frozen=True, array_like=True, tag=144):
    """Like TakeLease for writing, on one directory that other sessions may lease in this way too.

    Such a *shared* lease lets its holder create files under the names that it reserves. It blocks what a write lease
    does, except the lookup and creation of other names.
    """


class ReserveName(msgspec.Struct, frozen=True, array_like=True, tag=145):
    """Reserve a free name under a shared lease, until the holder creates it or the lease ends.

    The outcome's value is the log index of the last use of another session's shared lease on the directory, or 0.
    """

    lease: LeaseId
    parent: InodeNumber
    name: bytes


class ReclaimLease(msgspec.Struct, frozen=True, array_like=True, tag=142):
    """Grant a fenced session a write lease under which it may replay the changes that the fence has refused.

    Unlike TakeLease, it waits for conflicting leases. The lease also reserves the unused inode numbers in [first, end),
    which the session had reserved before. The outcome's value is the lease id, and its inodes are those granted.
    """

    numbers: tuple[InodeNumber, ...]
    first: InodeNumber = InodeNumber(0)
    end: InodeNumber = InodeNumber(0)


class ReturnLeases(msgspec.Struct, frozen=True, array_like=True, tag=61):
    """Return leases whose changes the session has all sent. An empty list means that it is still sending."""

    ids: tuple[LeaseId, ...]


class RecallLeases(msgspec.Struct, frozen=True, array_like=True, tag=62):
    """Recall leases that another client is waiting for. They are no longer renewed."""

    ids: tuple[LeaseId, ...]


class RevokeLeases(msgspec.Struct, frozen=True, array_like=True, tag=63):
    """Revoke recalled leases that have expired with their holders unresponsive. They no longer block others."""

    ids: tuple[LeaseId, ...]


class PutLocks(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Replace the session's locks and waiting requests on a file, and try to add one lock.

    The outcome's value is a `LockVerdict`. If `wanted` is blocked and `blocking` is set, it is added to the waits.
    """

    number: InodeNumber
    held: tuple[FileLock, ...]
    waits: tuple[LockWait, ...] = ()
    wanted: LockWait | None = None
    blocking: bool = False
    delegated: bool = False  # the mount grants locks on the file by itself, so `held` may be out of date
    closing: bool = False  # a descriptor with locks is being closed, which may release them in a moment


class RenewLocks(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """Prove that a session with locks is alive. With `resumes`, it acknowledges their loss, which ends its fence."""

    resumes: bool = False


class ExpireLocks(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """Let a silent session's locks yield to conflicting requests, unless it has renewed them since index `seen`."""

    session: SessionId
    seen: LogIndex


LockOperation: TypeAlias = PutLocks | RenewLocks | ExpireLocks
LeaseOperation: TypeAlias = TakeLease | ReclaimLease | ReturnLeases | RecallLeases | RevokeLeases


ShippedFileOperation: TypeAlias = (
    Allocate | MakeUnnamed | MakeUnmetered | ReleaseUnnamed | ReplaceEntry | ReplaceOnCredit | LeaveWhiteout
)
Shippable: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | StoreData
    | PutRealm
    | Confirm
    | MarkConflictResolved
    | ShippedFileOperation
    | PutConstraints
)


class Shipped(msgspec.Struct, frozen=True, array_like=True):
    """One command from another region's outbox. The segment of a StoreData is a local one."""

    index: LogIndex  # in the origin's log
    time: int  # ns since 1970, from the origin's log
    operation: Shippable
    seen: VersionVector = ()  # the origin's version vector; active-active realms only
    meant: tuple[InodeNumber, ...] | None = None  # the inodes its names resolved to; None: single-primary realm
    passable: bool = False  # later commands may commit without its data: see dwd.statemachine.geo.witness_quorum


class Replicate(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Apply a region's outbox entries up to index `upto`. Ignored unless the local cursor is at `after`.

    The outcome's value is the resulting cursor.
    """

    region: RegionId
    after: LogIndex
    entries: tuple[Shipped, ...]
    upto: LogIndex
    everywhere: LogIndex = LogIndex(0)  # all data regions have the outbox up to here, so a witness may drop it
    reports_passable: bool = False  # False from an older daemon, which logs every entry as not passable


class Transfer(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """Write rows of a full resync as another region has them.

    Replication of that region's realms is suspended from the first Transfer of a resync to the last.
    """

    region: RegionId
    upto: LogIndex  # the index in the source's log that the rows reflect
    through: InodeNumber = InodeNumber(0)  # inodes up to this one are now as of `upto`; EVERY_INODE: finished
    inodes: tuple[Inode, ...] = ()  # local protection and read level are preserved
    entries: tuple[tuple[InodeNumber, bytes, InodeNumber], ...] = ()  # (parent, name, inode); inode 0 removes the entry
    xattrs: tuple[tuple[InodeNumber, bytes, bytes | None], ...] = ()  # a value of None removes the attribute
    removed: tuple[InodeNumber, ...] = ()  # inodes that no longer exist
    holes: tuple[tuple[InodeNumber, int, int], ...] = ()  # (file, start, end), punched before `data` is written
    data: StoreData | None = None  # in a local segment
    realms: tuple[PutRealm, ...] = ()  # first and last command only: all realms known to the source
    seen: VersionVector = ()  # first and last command only: the source's version vector
    contests: tuple[InodeConflictState, ...] = ()  # conflict state of `inodes`
    cut: StableCut | None = None  # first and last command of a copy of active-active realms only
    constraints: tuple[PutConstraints, ...] = ()  # each for one of `inodes`


class TransferPart(Transfer, frozen=True, array_like=True, tag=192):
    """A Transfer that also records the progress within a file. Requires cluster version RESUMED_FILES."""

    offset: int = 0  # the data of inode `through` + 1 before this offset is now as of `upto`


GeoOperation: TypeAlias = Replicate | Transfer | TransferPart | PutConstraints | RegionControlOperation
Operation: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | StoreData
    | Relocate
    | FileOperation
    | Reap
    | ReapTombstones
    | RemovalBy
    | PurgeTrash
    | RecountTrash
    | ForgetSegments
    | OpenSession
    | OpenScopedSession
    | CloseSession
    | SuspendSession
    | ReserveSpace
    | MarkJournal
    | MakeNodes
    | ShareDirectory
    | ReserveName
    | OpenEpoch
    | MakeVolume
    | RaiseVersion
    | SetProtection
    | SetPolicy
    | MigrateShards
    | ReencodeSegment
    | PutBrick
    | PutConversion
    | DropConversion
    | RecordScrub
    | RepairOperation
    | PutNode
    | PutToken
    | UseToken
    | SetReadLevel
    | SetVolumeReadLevel
    | BeginRotation
    | AdvanceRotation
    | TakeNumbers
    | LeaveWhiteout
    | LeaseOperation
    | LockOperation
    | AppendData
    | PutDocument
    | SnapshotOperation
    | QuotaOperation
    | RetentionOperation
    | PartitionOperation
    | GeoOperation
)


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operation with its time and the request that it serves. The session is b"" for internal commands."""

    time: int  # ns since 1970, chosen by the leader; never decreases within a log
    operation: Operation
    session: SessionId = SessionId(b"")
    request: RequestNumber = RequestNumber(0)
    answered: RequestNumber = RequestNumber(0)  # the session has received every outcome up to here
    stamp: int = 0  # ns since 1970: file timestamp that a mount has already exposed; 0: use `time`


encode_command = msgspec.msgpack.Encoder().encode
decode_command = msgspec.msgpack.Decoder(Command).decode
