"""The protocol between a mount and its daemon: requests, replies and notifications.

A request comes from a client; the log entry it leads to is a Command (dwd.statemachine.schema.commands). Every mutation
carries a per-session request number, so a retry after a lost reply gets the stored outcome and is not executed again.
"""

from typing import TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadRequest
from dwd.model.file_lock import FileLock
from dwd.model.ids import Epoch, InodeNumber, LeaseId, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX
from dwd.model.mount_audit import Action, AuditPolicy, Principal
from dwd.model.scope import Scope
from dwd.model.trace import CONTEXT_BYTES, Span
from dwd.model.write_fences import FenceStage
from dwd.statemachine.namespace.prefetch import TreeDirectory
from dwd.statemachine.namespace.queries import ListedEntry, ListedRow
from dwd.statemachine.schema.commands import (
    FileData,
    LeaveWhiteout,
    Link,
    MakeNode,
    MakeNodes,
    PutLocks,
    ReclaimLease,
    RemovalBy,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    RenewLocks,
    ReserveName,
    ReserveSpace,
    ReturnLeases,
    SetAttributes,
    SetXattr,
    ShareDirectory,
    TakeLease,
    TakeNumbers,
    Unlink,
)
from dwd.statemachine.schema.file_commands import FileOperation
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.statemachine.schema.records import JournalMark
from dwd.wire.mount_counters import MountCounters, OperationTimes

PROTOCOL_VERSION = 1

Mutation: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | RemovalBy
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | FileOperation
    | TakeNumbers
    | LeaveWhiteout
    | TakeLease
    | ReturnLeases
    | PutLocks
    | RenewLocks
    | RemovePartitionRoot
    | RemovePartitionStub
    | ReclaimLease
    | ReserveSpace
    | ShareDirectory
    | ReserveName
)
WriteBack: TypeAlias = (
    MakeNode | Link | Unlink | RemoveDirectory | RemovalBy | Rename | SetAttributes | SetXattr | RemoveXattr
)


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message on a connection. A reconnecting mount gives its previous session id."""

    protocol: int
    session: SessionId
    label: str  # the mount point, shown by `dwd status`
    next_request: RequestNumber  # requests below this number were already sent or never will be
    holding: tuple[InodeNumber, ...]  # orphans that the mount still holds open
    takes_grants: bool = False  # the mount supports Granted
    takes_logged: bool = False  # the mount supports Logged
    takes_cacheable: bool = False  # the mount supports CacheableFound and CacheInvalidated
    version: int = BASELINE  # the newest cluster version whose messages the mount supports


class Lookup(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Look up a name in a directory. Reply: Found, without an inode if the name does not exist."""

    parent: InodeNumber
    name: bytes


class GetInode(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Get an inode by number. Reply: Found."""

    number: InodeNumber


class GetAccess(GetInode, frozen=True, array_like=True, tag=97):
    """Like GetInode, but recalls no shared lease, so the size and times may be outdated. Requires version 7."""


class ReadDirectory(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """List the directory entries after a cookie (0 for the start). Reply: Entries.

    Cookies are at least 3; the mount itself uses 1 and 2 for "." and "..".
    """

    number: InodeNumber
    cookie: int
    limit: int

    @property
    def entries_max(self) -> int:
        """The maximum number of entries in the reply."""
        return max(1, min(self.limit, DIRECTORY_PAGE_ENTRIES_MAX))


class TryReadDirectory(ReadDirectory, frozen=True, array_like=True, tag=25):
    """Like ReadDirectory, but fails with EWOULDBLOCK where that would recall a lease. Requires cluster version 5."""


class ReadTree(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """List whole directories, depth first from `number` and then from `others`. Reply: Tree. Requires version 7.

    The reply has at most `limit` entries, and may leave out any directory. With `recalls`, it waits until the read
    leases that other sessions had on its inodes have ended.
    """

    number: InodeNumber
    others: tuple[InodeNumber, ...]
    limit: int
    recalls: bool = False


class ReadNeighbors(msgspec.Struct, frozen=True, array_like=True, tag=96):
    """Read the session's leased small files that are stored next to a file. Reply: Neighbors. Requires version 7."""

    number: InodeNumber


class MapShards(msgspec.Struct, frozen=True, array_like=True, tag=98):
    """The form of MapReads in release 0.3. Reply: an empty ShardMap, after which the mount sends Read."""

    number: InodeNumber
    offset: int
    bytes_read: int = 0  # from any shard files, since the mount's last such request


class MapReads(msgspec.Struct, frozen=True, array_like=True, tag=140):
    """Return the places from which native threads can read a range of a file. Reply: ReadMap. Requires version 8."""

    number: InodeNumber
    offset: int
    length: int
    holder: bytes  # the SHA-256 of the certificate that will present the tickets; empty for no tickets
    reads_files: bool  # the sender can open the shard files of its own host


class MapNeighbors(ReadNeighbors, frozen=True, array_like=True, tag=143):
    """ReadNeighbors for native threads. Reply: NeighborMap, or Neighbors if they have no map. Requires version 8."""

    holder: bytes  # both as in MapReads
    reads_files: bool


class ReportReads(msgspec.Struct, frozen=True, array_like=True, tag=141):
    """Count bytes that were read by maps, so that repairs give way. Reply: Acknowledged. Requires version 8."""

    partition: int  # selects the group
    bytes_read: int


class ReadHashes(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """List the hashes of a directory's names, from `start` upward. Reply: Hashes."""

    number: InodeNumber
    start: int


class GetXattr(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Get an extended attribute. Reply: Value, or Failed with ENODATA if it is not set."""

    number: InodeNumber
    name: bytes


class ListXattrs(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """List the names of an inode's extended attributes. Reply: Names."""

    number: InodeNumber


class ListSnapshots(msgspec.Struct, frozen=True, array_like=True, tag=121):
    """List the snapshots that contain a directory. Reply: SnapshotVersions. Requires version 7."""

    number: InodeNumber


class Read(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Read file data. Reply: Bytes, with the data as payload; short only at the end of the file."""

    number: InodeNumber
    offset: int
    length: int


class Locate(Read, frozen=True, array_like=True, tag=99):
    """Like Read, but name the nodes that have the data instead of sending it. Reply: Located. Requires version 7."""


class ReadLocated(Read, frozen=True, array_like=True, tag=100):
    """Like Read, but fail with ESTALE unless the file has the revision that Located gave."""

    changed: LogIndex


class FindData(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Find the first run of data at or after an offset of a file. Reply: DataRun."""

    number: InodeNumber
    offset: int


class FindOldData(FindData, frozen=True, array_like=True, tag=30):
    """Like FindData, but the run ends at data that was written or moved after the log index `until`."""

    until: int


class GetFingerprints(FindData, frozen=True, array_like=True, tag=103):
    """Identify the contents of up to `count` chunks, from the one at `offset`. Reply: Fingerprints. Needs version 7."""

    count: int


class VolumeSpace(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Get the volume's capacity, free space and inode count. Reply: Space."""


class GetQuota(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Get the limits and usage of the quota that is an inode's `project`. Reply: QuotaUsage."""

    project: int


class GetPartitionQuota(GetQuota, frozen=True, array_like=True, tag=27):
    """Like GetQuota, for an inode in a partition. It fails with EREMOTE if another group has that inode."""

    number: InodeNumber


class GetPartitionMap(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """List the partitions that have left the root group, from id `start` on. Reply: PartitionMap."""

    start: int = 0


class Mutate(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Change the namespace. Reply: Changed or Failed, or Leased for a TakeLease.

    The inode number in a MakeNode is either one preallocated to the session, or 0 to let the daemon choose. The daemon
    also chooses the numbers for TakeNumbers and LeaveWhiteout.
    """

    request: RequestNumber
    answered: RequestNumber
    operation: Mutation
    stamp: int = 0  # timestamp to give the files, in ns since 1970; 0: the daemon chooses


class Store(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Write file data. Reply: Stored.

    Either the ranges point into the payload, which is one segment, or all data is inline and there is no payload. With
    `durable`, the reply is sent only once this and all earlier changes would survive a power failure.

    With `append`, the data is moved to the end of the file. Below cluster version 2 it stays at the given offsets.
    """

    request: RequestNumber
    answered: RequestNumber
    files: tuple[FileData, ...]
    durable: bool
    append: bool = False


class Batch(msgspec.Struct, frozen=True, array_like=True, tag=29):
    """Apply namespace changes and then write file data, as consecutive log entries (ADR 64). Reply: BatchApplied.

    The mount has acknowledged all of it under write leases or exclusive access. Each change is a *step*, and so is the
    data if there is any. The steps have the request numbers that follow `request`. `files` and `durable` are as in
    Store. The batch fails with ECANCELED unless the steps listed in `after` have succeeded, and with EOPNOTSUPP if
    the steps must be sent as separate requests.
    """

    request: RequestNumber
    answered: RequestNumber
    changes: tuple[tuple[WriteBack | MakeNodes, int], ...]  # each with its stamp, as in Mutate
    files: tuple[FileData, ...]
    stamp: int  # of the data
    durable: bool = False
    after: tuple[RequestNumber, ...] = ()

    @property
    def last_step(self) -> RequestNumber:
        """The request number of the last step."""
        return RequestNumber(self.request + len(self.changes) + bool(self.files))

    @property
    def operations(self) -> list[WriteBack]:
        """The changes, with each MakeNodes replaced by its parts."""
        return [
            part
            for change, stamp in self.changes
            for part, _ in (change.parts if isinstance(change, MakeNodes) else ((change, stamp),))
        ]

    def store(self) -> Store:
        """Return the last step of a batch that has data as a request of its own."""
        return Store(self.last_step, self.answered, self.files, self.durable)


class MarkedBatch(Batch, frozen=True, array_like=True, tag=130):
    """Like Batch, and record that it completes a partition's records in a local journal up to `position`.

    That takes the request number after the last step, and has no outcome in the reply. Requires version 8.
    """

    partition: int = 0
    position: int = 0
    owner: SessionId = SessionId(b"")  # the journal's session; empty for the sender's own


class ClaimJournal(msgspec.Struct, frozen=True, array_like=True, tag=131):
    """Suspend a local journal's session, unless it is the sender's. Reply: JournalClaimed. Requires version 8."""

    owner: SessionId
    partition: int
    creates: bool = False  # add the session if necessary, because the partition has since moved to this group


class GetJournalKey(msgspec.Struct, frozen=True, array_like=True, tag=132):
    """Get the key of a session's local journal. Reply: Value, empty without encryption. Requires version 8."""

    owner: SessionId


class GetDataCertificate(msgspec.Struct, frozen=True, array_like=True, tag=134):
    """Get a certificate that is good only for data connections. Reply: DataCertificate. Requires version 8."""


ALL_INODES = (1 << 64) - 1  # as the `number` of a Barrier


class Barrier(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Wait until everything acknowledged so far would survive a power failure. Reply: Acknowledged."""

    number: int = 0  # an inode whose visible changes must also be in as many regions as its level requires


class Release(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Report that the mount no longer holds these orphans open. Reply: Acknowledged."""

    numbers: tuple[InodeNumber, ...]


class Goodbye(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Close the session on unmount. Reply: Acknowledged."""


class Recalled(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Confirm a Recall: the mount has dropped its caches and flushed its writes. Reply: Acknowledged."""


class Measured(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Report the mount's metrics, every Welcome.measure_s seconds. Reply: Acknowledged."""

    operations: tuple[OperationTimes, ...]
    counters: MountCounters


class Traced(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """An envelope that adds a trace context (dwd.model.trace) to a request.

    Untraced requests are sent without it. It may be sent only if the daemon's Welcome enabled tracing.
    """

    context: bytes
    request: msgspec.Raw


class Spans(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Report the mount's spans. `dropped` counts those it had to discard. Reply: Acknowledged."""

    spans: tuple[Span, ...]
    dropped: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Renew the session's leases. Reply: LeaseStatusReply.

    The leases listed as held are valid for LEASE_TERM_S from when this request was sent.
    """


class GetLock(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Find another session's lock that conflicts with a request. Reply: LockFound."""

    number: InodeNumber
    wanted: FileLock


class SetFence(msgspec.Struct, frozen=True, array_like=True, tag=115):
    """Begin a stage of the write fence on a directory that is being imported, unless it is None. Reply: FenceStatus."""

    number: InodeNumber
    stage: FenceStage | None


class CheckFences(msgspec.Struct, frozen=True, array_like=True, tag=116):
    """Ask which write fence covers an inode. Reply: FenceStatus, with only the stage."""

    number: InodeNumber


class ReportWriters(msgspec.Struct, frozen=True, array_like=True, tag=117):
    """Answer FencesChanged: all changes have been sent, except to these open files. Reply: Acknowledged."""

    rounds: tuple[int, ...]
    numbers: tuple[InodeNumber, ...]


class Flushed(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Confirm a FlushRequested: the mount has sent all that it had buffered by then. Reply: Acknowledged."""

    number: int


class OpenSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """The first message of a snapshot's mount, which has no session. Reply: SnapshotOpened."""

    protocol: int
    name: str
    id: int = 0  # on reconnecting, so that a later snapshot with the same name is not served
    version: int = BASELINE  # as in Hello


class OpenGroup(msgspec.Struct, frozen=True, array_like=True, tag=28):
    """The first message of a connection that the daemon is to relay to a replica of a group. Reply: Acknowledged.

    The mount sends nothing more until the reply has arrived, and then begins with Hello.
    """

    protocol: int
    group: int
    label: str  # as in Hello


class OpenReader(OpenGroup, frozen=True, array_like=True, tag=101):
    """The first message of a connection that has no session and sends only ReadLocated. Reply: Acknowledged."""


class Confine(msgspec.Struct, frozen=True, array_like=True, tag=102):
    """Limit a connection to a scope. A daemon sends it ahead of the messages that it relays. It has no reply."""

    scope: Scope


class Identify(msgspec.Struct, frozen=True, array_like=True, tag=104):
    """Name the owner of a connection. A daemon sends it ahead of the messages that it relays. It has no reply."""

    principal: Principal


class IdentifyLocal(Identify, frozen=True, array_like=True, tag=145):
    """Identify, for a client that has the mount socket of the relaying node. Requires version 8."""

    node: int


class Access(msgspec.Struct, frozen=True, array_like=True, tag=105):
    """Authorize and record an access to an inode, or to the entry `name` in it. Reply: Accessed. Requires version 7.

    While there is an audit policy, a read fails with ENOKEY unless an Access on its connection has preceded it.
    """

    action: Action
    uid: int
    pid: int
    number: InodeNumber
    name: bytes = b""
    target: tuple[InodeNumber, bytes] | None = None  # the new directory and name of a rename or link
    links: tuple[tuple[InodeNumber, InodeNumber, bytes], ...] = ()  # inode, directory and name, along the paths
    writes: bool = False  # the file is opened for writing
    is_ordered: bool = False  # it follows the mount's earlier changes, on which the paths depend


class TracingPolicy(msgspec.Struct, frozen=True, array_like=True):
    """A mount's tracing policy: a sampled fraction of operations, plus all that were slow or failed."""

    rate: float  # 0 to 1
    slow_s: float


Request: TypeAlias = (
    Hello
    | Lookup
    | GetInode
    | ReadDirectory
    | TryReadDirectory
    | GetXattr
    | ListXattrs
    | ListSnapshots
    | Read
    | FindData
    | FindOldData
    | VolumeSpace
    | GetQuota
    | Mutate
    | Store
    | Barrier
    | Release
    | Goodbye
    | Recalled
    | Measured
    | Spans
    | Renew
    | ReadHashes
    | GetLock
    | Flushed
    | SetFence
    | CheckFences
    | ReportWriters
    | OpenSnapshot
    | GetPartitionQuota
    | GetPartitionMap
    | OpenGroup
    | Batch
    | MarkedBatch
    | ClaimJournal
    | GetJournalKey
    | GetDataCertificate
    | ReadTree
    | ReadNeighbors
    | GetAccess
    | MapShards
    | MapReads
    | MapNeighbors
    | ReportReads
    | Locate
    | ReadLocated
    | OpenReader
    | Confine
    | GetFingerprints
    | Identify
    | IdentifyLocal
    | Access
)


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The daemon's reply to Hello.

    - `exclusive`: no other mount changes this volume, so the mount may cache what it reads until a Recall.
    - `orphans`: unlinked inodes that this session may hold open. The mount sends Release for those it does not.
    - `measure_s`: the interval for Measured; 0 if the daemon is too old to support it.
    - `tracing`: the tracing policy. If None, the mount sends neither Traced nor Spans.
    """

    protocol: int
    volume: VolumeId
    epoch: Epoch
    exclusive: bool
    orphans: tuple[InodeNumber, ...]
    available: int  # free space in bytes
    problems: tuple[str, ...] = ()  # some of the current problems from `dwd status`, truncated
    measure_s: float = 0.0
    tracing: TracingPolicy | None = None
    lends: bool = False  # the daemon supports TakeNumbers and stamps, and orders each request after all earlier ones
    seed: int | None = None  # seed of the name hashes that order a directory
    leaves_whiteouts: bool = False  # the daemon supports LeaveWhiteout
    leases: bool = False  # the daemon supports TakeLease, ReturnLeases and Renew
    lists_hashes: bool = False  # the daemon supports ReadHashes
    version: int = BASELINE  # the cluster version; VersionRaised announces a later one
    takes_batches: bool = False  # the daemon supports Batch
    has_regions: bool = False  # other regions may receive only a part of a batch
    scope: Scope | None = None  # of the mount's token
    audit: AuditPolicy | None = None  # if set, the mount sends Access; AuditChanged announces another
    has_trash: bool = False  # removed files are kept, so the mount must store their data; see TrashChanged


class Found(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """An inode, or None if the name or inode does not exist."""

    inode: Inode | None
    read_only: bool = False  # for GetInode: the primary region is remote and writes are not forwarded


class Entries(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """One page of directory entries; `complete` marks the last."""

    entries: tuple[ListedEntry, ...]
    complete: bool


class EntryRows(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """The daemon's form of Entries, holding inodes as store rows, which have the same encoding."""

    entries: list[ListedRow]
    complete: bool


class Tree(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """The names in some directories."""

    directories: tuple[TreeDirectory, ...]


class Neighbor(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The place in a payload of a whole file, as of the log index of its last change."""

    number: InodeNumber
    changed: LogIndex
    at: int
    length: int


class Neighbors(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """Small files, carried in the payload."""

    files: tuple[Neighbor, ...]


class ShardPlace(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A range of a file, which starts at byte `at` of the body of a shard. The last three fields identify the shard."""

    offset: int
    length: int
    path: bytes
    at: int
    digest: bytes
    k: int
    index: int


class ReadMap(msgspec.Struct, frozen=True, array_like=True, tag=142):
    """The places (dwd.codec.places) of parts of a range, each with its offset, for one version of the file."""

    content: int
    size: int
    places: tuple[tuple[int, bytes], ...]
    valid_s: float


class NeighborMap(msgspec.Struct, frozen=True, array_like=True, tag=144):
    """Small files, and the places of the whole payload that Neighbors would carry."""

    files: tuple[Neighbor, ...]
    places: tuple[tuple[int, bytes], ...]


class ShardMap(msgspec.Struct, frozen=True, array_like=True, tag=56):
    """Some ranges of a file, in order. The others must be read from the daemon."""

    places: tuple[ShardPlace, ...]


class Located(msgspec.Struct, frozen=True, array_like=True, tag=57):
    """A file's revision and group, and consecutive ranges that cover a read up to the end of the file."""

    changed: LogIndex
    group: int
    ranges: tuple[tuple[int, int, str], ...]  # offset, length, and a node's address or "" for this connection
    has_peers: bool


class Fingerprints(msgspec.Struct, frozen=True, array_like=True, tag=58):
    """A file's content version, and a keyed hash of each chunk, which is empty if the region lacks some of its data."""

    content: int
    values: tuple[bytes, ...]


class Accessed(msgspec.Struct, frozen=True, array_like=True, tag=59):
    """The access is recorded durably if it is audited, and stays authorized for this long, which may be infinite."""

    valid_s: float


class Hashes(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """One page of name hashes, in order. `complete` marks the last page, and only that one may be empty."""

    hashes: tuple[int, ...]
    complete: bool
    seed: int  # may change: a volume that joins a region group adopts the group's seed


class FenceStatus(msgspec.Struct, frozen=True, array_like=True, tag=118):
    """The state of a write fence."""

    stage: FenceStage
    awaited: str = ""  # a mount that has not answered
    writer: str = ""  # a mount that has a file of the tree open for writing
    file: InodeNumber = InodeNumber(0)  # that file, or its directory if it has no name yet


class Value(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """The value of an extended attribute."""

    value: bytes


class Names(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """Names of extended attributes."""

    names: tuple[bytes, ...]


class SnapshotVersions(msgspec.Struct, frozen=True, array_like=True, tag=122):
    """The name and the id of each snapshot, oldest first, with the directory as it was then."""

    versions: tuple[tuple[str, int, Inode], ...]


class Bytes(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """File data, carried in the payload."""


class DataRun(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """The range [start, end) has no holes; it is empty if no data follows. Unless `complete`, the run may continue."""

    start: int
    end: int
    complete: bool


class Space(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """The total and available bytes for file data at the volume's protection, and the inode count."""

    total: int
    available: int
    inodes: int


class QuotaUsage(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """The limits (0: unlimited) and counters of a quota. `orphan_bytes`, of deleted files, are not part of `bytes`."""

    exists: bool
    bytes_max: int = 0
    inodes_max: int = 0
    bytes: int = 0
    inodes: int = 0
    orphan_bytes: int = 0


class Changed(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """The outcome of a Mutate."""

    done: Done


class Stored(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """The current inodes of the stored files that still exist, and the free bytes that the session may use."""

    inodes: tuple[Inode, ...]
    available: int


class BatchApplied(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """The outcome of each step of a Batch, the free space as in Stored, and `has_regions` as in Welcome."""

    outcomes: tuple[Outcome, ...]
    available: int
    has_regions: bool = False


class JournalClaimed(msgspec.Struct, frozen=True, array_like=True, tag=133):
    """How much of a local journal the group has applied, or None if it does not know the session."""

    mark: JournalMark | None


class DataCertificate(msgspec.Struct, frozen=True, array_like=True, tag=135):
    """The trusted CAs, a new certificate and its key (PEM). All are empty unless the mount is on a cluster's node."""

    authorities: bytes = b""
    certificate: bytes = b""
    key: bytes = b""


class Acknowledged(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """An empty success reply."""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """The request was refused or failed; nothing changed. `number` is an errno."""

    code: str
    number: int
    message: str


class Leased(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """The reply to TakeLease: the lease (id 0 if none), most of its current inodes, and preallocated numbers."""

    id: LeaseId
    numbers: tuple[InodeNumber, ...]
    inodes: tuple[Inode, ...]
    first: InodeNumber = InodeNumber(0)
    end: InodeNumber = InodeNumber(0)


class LeasedInRegion(Leased, frozen=True, array_like=True, tag=51):
    """Like Leased, in a volume with regions. Requires cluster version 5."""

    read_only: tuple[InodeNumber, ...] = ()  # those for which Found would report it
    forwards: bool = False  # this region forwards the changes of some realm


class LeaseStatusReply(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """The session's leases: those still held, and those that the mount must return."""

    held: tuple[LeaseId, ...]
    recalled: tuple[LeaseId, ...]


class CacheableFound(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """Like Found, but the mount may cache the result until the daemon sends CacheInvalidated."""

    inode: Inode | None


class LockFound(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """A conflicting lock, or None."""

    lock: FileLock | None


class SnapshotOpened(msgspec.Struct, frozen=True, array_like=True, tag=49):
    """The reply to OpenSnapshot."""

    id: int
    welcome: Welcome


class MovedPartition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partition outside the root group."""

    id: int
    group: int  # 0 if it has been removed and its group has ended
    root: InodeNumber  # its directory
    parent: InodeNumber  # of that directory, which its own group does not know; 0 if it has been removed


class PartitionMap(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """One page of the map. The root group has every partition that is not listed."""

    groups: tuple[int, ...]  # all but the root group, including those that have no partition yet
    moved: tuple[MovedPartition, ...]
    complete: bool


_QueryReply: TypeAlias = (
    Found | CacheableFound | Entries | Hashes | Value | Names | Bytes | DataRun | Space | QuotaUsage | LeaseStatusReply
)
Reply: TypeAlias = (
    Welcome
    | SnapshotOpened
    | FenceStatus
    | _QueryReply
    | SnapshotVersions
    | LockFound
    | PartitionMap
    | Tree
    | Neighbors
    | ShardMap
    | ReadMap
    | NeighborMap
    | Located
    | Fingerprints
    | Accessed
    | Changed
    | Stored
    | BatchApplied
    | JournalClaimed
    | DataCertificate
    | Leased
    | LeasedInRegion
    | Acknowledged
    | Failed
)


class Recall(msgspec.Struct, frozen=True, array_like=True, tag=64):
    """Notice that another mount is connecting.

    The mount must flush dirty data, cache only under leases from now on, and then send Recalled.
    """


class Orphaned(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Notice that another mount unlinked these inodes. The mount sends Release for those it does not hold."""

    numbers: tuple[InodeNumber, ...]


class Granted(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """Notice that all other mounts have left. The mount is `exclusive`, as in Welcome, until a Recall."""


class LeasesRecalled(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """Notice that another mount is waiting for these leases. It is repeated until they are returned.

    The mount must flush the changes made under them and then send ReturnLeases.
    """

    ids: tuple[LeaseId, ...]


class Logged(msgspec.Struct, frozen=True, array_like=True, tag=68):
    """An early acknowledgment: a Store at level Eventual is on the leader's disk.

    It is not committed yet; the final reply follows.
    """

    request: RequestNumber


class CacheInvalidated(msgspec.Struct, frozen=True, array_like=True, tag=69):
    """Notice that all CacheableFound replies are invalidated."""


class VersionRaised(msgspec.Struct, frozen=True, array_like=True, tag=70):
    """Notice of the cluster version after an upgrade was finalized."""

    version: int


class TrashChanged(msgspec.Struct, frozen=True, array_like=True, tag=120):
    """Notice that the trash has been turned on or off."""

    has_trash: bool


class LocksAvailable(msgspec.Struct, frozen=True, array_like=True, tag=71):
    """Notice that a waiting lock request on a file should be tried again."""

    number: InodeNumber


class LocksLost(msgspec.Struct, frozen=True, array_like=True, tag=72):
    """Notice that the session may have lost its locks. The reply to RenewLocks confirms it."""


class FlushRequested(msgspec.Struct, frozen=True, array_like=True, tag=73):
    """Notice that a snapshot or backup is about to be taken. The mount sends its buffered changes, then Flushed."""

    number: int


class PartitionsChanged(msgspec.Struct, frozen=True, array_like=True, tag=74):
    """Notice from the root group that the partition map has changed. It also follows Welcome if there is a map."""


class SpaceChanged(msgspec.Struct, frozen=True, array_like=True, tag=75):
    """Notice that the session's space grant no longer suits the free space, which is given as in Stored."""

    available: int


class AuditChanged(msgspec.Struct, frozen=True, array_like=True, tag=76):
    """Notice of a new audit policy. Open files must be announced again, and their cached pages dropped."""

    policy: AuditPolicy | None


# notifications unrelated to any request
class FencesChanged(msgspec.Struct, frozen=True, array_like=True, tag=119):
    """Notice that the write fences have changed. The mount sends ReportWriters if there are `rounds`."""

    are_raised: bool  # a change outside partitions needs CheckFences first
    rounds: tuple[int, ...]


MountNotification: TypeAlias = (
    Recall
    | Orphaned
    | Granted
    | LeasesRecalled
    | VersionRaised
    | TrashChanged
    | LocksAvailable
    | LocksLost
    | FlushRequested
    | FencesChanged
    | SpaceChanged
)
Push: TypeAlias = MountNotification | Logged | CacheInvalidated | PartitionsChanged | AuditChanged

_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_traced_decoder: msgspec.msgpack.Decoder[Request | Traced] = msgspec.msgpack.Decoder(Request | Traced)
_reply_decoder: msgspec.msgpack.Decoder[Reply | Push] = msgspec.msgpack.Decoder(Reply | Push)


def encode_message(message: Request | Reply | EntryRows | Push) -> bytes:
    """Encode a message as a frame body."""
    return _encoder.encode(message)


def decode_request(body: bytes) -> Request:
    """Decode a request.

    Raises:
        BadRequest: the request is malformed.
    """
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed request: {error}") from error


def encode_traced(request: Request, context: bytes) -> bytes:
    """Encode a request and its trace context as a frame body."""
    return _encoder.encode(Traced(context, msgspec.Raw(_encoder.encode(request))))


def decode_traced(body: bytes) -> tuple[Request, bytes]:
    """Decode a request and its trace context, which is empty if the request is not traced.

    Raises:
        BadRequest: the request is malformed.
    """
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed request: {error}") from error
    if not isinstance(message, Traced):
        return message, b""
    if len(message.context) != CONTEXT_BYTES:
        raise BadRequest(f"a trace context must be {CONTEXT_BYTES} bytes")
    return decode_request(bytes(message.request)), message.context


def decode_reply(body: bytes) -> Reply | Push:
    """Decode a reply or a notification.

    Raises:
        BadRequest: the message is malformed.
    """
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed reply: {error}") from error
