"""The interfaces (ports) that drivers implement for the cores and services, with their guarantees.

Methods that can block say so, and services run them in worker threads. A driver raises `Fault`, or the `Refusal` that
the method documents, and never a bare OSError.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Literal, Protocol

import attrs

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import DwError
from dwd.model.ids import BrickId, LogIndex, NodeId, SegmentId, ShardIndex, Term
from dwd.model.region import RegionId
from dwd.model.segment import Segment
from dwd.raft.types import Manifest, Message
from dwd.statemachine.schema.store import Store
from dwd.wire.peer_messages import PeerReply, PeerRequest
from dwd.wire.region_messages import RegionRequest


@attrs.frozen
class BrickSpace:
    """The capacity of the file system that contains a brick, in bytes."""

    total: int
    free: int  # available to unprivileged users, excluding the file system's reserve
    device: int  # bricks with the same value share free space
    disk: str = ""  # the disks that hold it; empty for another node's brick
    st_dev: int = 0  # differs between the partitions and subvolumes of one disk
    inodes: int | None = None  # the files that can be created outside the reserve; None: no limit is known


class OnAnotherNode:
    """A brick whose reads always need a thread, so that polling for them is of no use."""


class ShardFiles(ABC):
    """A brick whose shards are files on this host."""

    @property
    @abstractmethod
    def shards_directory(self) -> str:
        """The directory to which the names of dwd.codec.stored_names are relative."""


@attrs.frozen
class DiskTraffic:
    """The bytes that have been read and written since an arbitrary time."""

    bytes: int
    device: int  # 0 if the device has no counters, and only this brick's transfers by its daemon are counted


class OnDisk(ABC):
    """A brick that is a directory on some node. All methods block, and raise BrickFault."""

    @abstractmethod
    def list_shards_from(self, directory: int) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield the shards by directory, which is the low byte of the segment id, beginning with the given one."""

    @abstractmethod
    def remove_shards(self, shards: Sequence[tuple[SegmentId, ShardIndex]]) -> None:
        """Delete up to 64 shards. A missing shard is not an error."""

    @abstractmethod
    def traffic(self) -> DiskTraffic | None:
        """Return the disk's traffic, or None if its node runs a release that does not report it."""


class RebuildTarget(ABC):
    """A brick whose node can fetch and decode a shard by itself."""

    @abstractmethod
    def prepare_shard(self, segment: Segment, index: ShardIndex, sources: Sequence[ShardIndex]) -> bool:
        """Have the node build a shard in memory, and return whether it did. Blocks. Raises BrickFault.

        `sources` has k other shards, or only the shard itself. `write_shard` with an empty image stores the result.
        """


class Brick(Protocol):
    """A directory on one disk that holds shards."""

    @property
    def id(self) -> BrickId:
        """The brick id from its superblock."""

    @property
    def uuid(self) -> bytes:
        """The UUID that distinguishes this brick from any other directory that was given the same id."""

    def probe(self) -> None:
        """Check that the directory still exists and is still this brick. Read-only. Blocks.

        Raises:
            BrickFault: the directory is missing or unreadable.
            VolumeMismatch: a different brick is at this path.
        """

    def close(self) -> None:
        """Close the files cached for reading. A later read reopens them."""

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body). Its data and directory entry are durable on return. Blocks."""

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read bytes [offset, offset+length) of a shard's body, verifying the checksum of each block.

        With wait=False, never block on the disk, and return None if the data is not in memory.

        Raises:
            CorruptShard: a checksum, the header or the length is wrong, or the file is a different shard.
            ShardMissing: the shard file does not exist.
            BrickFault: the disk failed.
        """

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body into a buffer of the same length. Blocks. Raises as read()."""

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Read an entire shard and verify its header and every block. Blocks. Raises as read()."""

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard. A missing shard is not an error. Blocks."""

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield every shard on the brick in no particular order, skipping other files. Blocks."""

    def quarantine(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a grace period, or delete it if space is short. Blocks. Raises BrickFault.

        Return False and leave the shard in place if the brick's node runs a version without quarantine. A missing shard
        is not an error.
        """

    def list_quarantined(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Yield up to 100,000 quarantined shards, some of which may be gone. Blocks. Raises BrickFault."""

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Durably restore a quarantined shard if its segment has this digest, and return whether it did.

        Blocks. Raises BrickFault.
        """

    def space(self) -> BrickSpace:
        """Return the device's capacity and free space. Raises BrickFault."""


@attrs.frozen
class StoreStatistics:
    """The memory use of a `DurableStore` and its activity since it was opened."""

    applied_index: LogIndex
    durable_index: LogIndex
    pending_rows: int
    pending_bytes: int
    cached_rows: int
    cached_bytes: int
    file_reads: int  # lookups that missed every in-memory layer and read the file
    flushes: int
    flushed_rows: int


class DurableStore(Store, Protocol):
    """A persistent `Store`. Writes become durable in atomic, ordered batches, each with its log index.

    Changes accumulate in memory, where get() and range() see them immediately. One thread owns the store. Between
    commands the owner calls begin_flush(); a worker thread then runs write_flush() while the owner continues to read
    and write; finally the owner calls end_flush(). The store does not limit pending changes, so the owner must watch
    pending_rows and pending_bytes, flush, and wait.
    """

    @property
    def durable_index(self) -> LogIndex:
        """The index up to which all commands survive a power failure. The log may discard them."""

    @property
    def applied_index(self) -> LogIndex:
        """The index of the last command applied to the store; just after opening, the last durable one."""

    @property
    def pending_rows(self) -> int:
        """The number of rows changed since the last flush began. Each has about 300 bytes of overhead."""

    @property
    def pending_bytes(self) -> int:
        """The total size of the keys and values of the pending rows."""

    def count_durable(self, start: bytes, end: bytes, limit: int) -> int:
        """Count the durable rows in [start, end), up to `limit`. Much faster than range()."""

    def collect(self, rows: dict[bytes, bytes | None] | None) -> None:
        """Also record each later change in `rows`, with None for a deleted row. Pass None to stop."""

    def mark_applied(self, index: LogIndex) -> None:
        """Record that all commands up to `index` are fully applied, so a batch may end here."""

    def begin_flush(self) -> bool:
        """Freeze the pending changes for write_flush(). Call only right after mark_applied(). Never blocks.

        Return False if everything applied is already durable; there is then no flush to write or end.
        """

    def write_flush(self) -> None:
        """Durably and atomically write the frozen batch with its index. Blocks.

        Raises DiskFull if nothing was written, or another StoreFailed, after which the process must exit.
        """

    def cancel_flush(self) -> None:
        """Make the frozen batch pending again after write_flush() has raised DiskFull. Never blocks."""

    def end_flush(self) -> None:
        """Advance durable_index after write_flush() has returned. Never blocks."""

    def write_replacement(self, path: str) -> None:
        """Atomically replace all durable contents with those of another store's file.

        Blocks; run it in a worker thread. Meanwhile the owner must not begin a flush, and continues to read the old
        contents.

        Raises:
            CorruptStore, VolumeMismatch, FormatTooNew: the file is not a usable state of this volume.
            DiskFull: nothing was changed.
            StoreFailed: the replacement is not durable. The process must exit.
        """

    def end_replacement(self) -> None:
        """Finish write_replacement(): take both indexes from the new file and drop all pending changes."""

    def quick_check(self) -> list[str]:
        """Read all durable data and return the problems found, if any. Blocks; run it in a worker thread."""

    def statistics(self) -> StoreStatistics:
        """Return an immutable snapshot of the store's statistics."""

    def close(self) -> None:
        """Close the files. Pending changes are dropped, since the log still has them. Blocks."""


@attrs.frozen(order=True)
class WalEnd:
    """The minimum length of the WAL once everything appended has been synced."""

    file: int  # number of the last file
    length: int  # length of that file


class Wal(Protocol):
    """The write-ahead log: records are appended, synced, and discarded from the front."""

    @property
    def appended_sequence(self) -> int:
        """The sequence number of the last record written to the file."""

    @property
    def synced_sequence(self) -> int:
        """The sequence number of the last record that survives a power failure."""

    @property
    def end(self) -> WalEnd:
        """The length of the WAL, including space preallocated for future records."""

    def append(self, payload: bytes) -> None:
        """Append one record. On return it is in the file and survives a process crash. Raises NoSpace."""

    def sync(self) -> None:
        """Make every record appended so far durable. Blocks. Any failure but DiskFull terminates the process."""

    def forget_before(self, position: int) -> None:
        """Allow deletion of the files whose records all precede sequence number `position`. Blocks."""


class LogReserve(Protocol):
    """Space on the data directory's device that only the log may use."""

    @property
    def size(self) -> int:
        """The bytes that are left."""

    @property
    def is_short(self) -> bool:
        """Whether the device has been full since the reserve last had its full size."""

    def refill(self) -> None:
        """Allocate free space until the reserve has its full size. Blocks. Raises StoreFailed."""


@attrs.frozen
class MirrorPlan:
    """The metadata mirrors to remove, add and refresh."""

    leave: tuple[BrickId, ...] = ()
    join: tuple[BrickId, ...] = ()
    renew: tuple[BrickId, ...] = ()  # mirrors whose logs are long enough to need a new snapshot


@attrs.frozen
class MetadataCorruption:
    """Corruption on a brick outside its shards: in a metadata mirror or a superblock."""

    brick: BrickId
    kind: Literal["mirror", "superblock"]
    detail: str


class Mirrors(Protocol):
    """The copies of the log and state store kept on bricks.

    A mirror that fails is dropped, reported and retried later. To add a mirror, call begin_joining(), fill() and
    follow(), then flush the state store and call admit().
    """

    def survey(self, losses: int) -> MirrorPlan:
        """Probe every brick and plan the mirror changes. Blocks.

        `losses` is the number of brick failures that the strongest policy tolerates.
        """

    def verify(self, *, repair: bool) -> list[MetadataCorruption]:
        """Verify all mirrors and superblocks. Blocks.

        A mirror is repaired by adding it again, which the next survey() requests.
        """

    def leave(self, brick: BrickId) -> None:
        """Remove a mirror that is no longer wanted on this brick. Never blocks."""

    def begin_joining(self, brick: BrickId, cut: bytes) -> None:
        """Start retaining records for a new mirror; `cut` stands in for all earlier ones. Never blocks."""

    def fill(self, brick: BrickId) -> bool:
        """Create the new mirror's log. Blocks. Return False if the mirror was dropped."""

    def follow(self, brick: BrickId) -> bool:
        """Send all later records to the new mirror. Blocks only briefly. Return False if it was dropped."""

    def admit(self, brick: BrickId) -> None:
        """Write a snapshot of the flushed state to the new mirror, which then becomes active. Blocks."""

    def renew(self, brick: BrickId, position: int) -> None:
        """Take a new snapshot, so that the mirror's log can discard the records before `position`. Blocks."""


class HighWaterMarkStore(Protocol):
    """A replica's high-water mark, stored separately so that it survives log damage (dwd.raft.log_loss_recovery)."""

    def want(self, term: Term, *, sole: bool) -> None:
        """Set the term of the next messages, or `sole` if the only member sends none. Never blocks."""

    def begin(self, end: WalEnd) -> None:
        """Durably record the state set by want() and the log length. Blocks. A failure terminates the process."""

    def keep(self, end: WalEnd) -> None:
        """Like begin(), but never reduce the recorded log length."""


class ByteStream(Protocol):
    """A connection, with or without TLS."""

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes queued but not yet sent."""

    async def receive_into(self, space: memoryview) -> int:
        """Receive into `space` and return the byte count, or 0 at EOF. Raises OSError, trio.ClosedResourceError."""

    def put(self, *buffers: Buffer) -> None:
        """Queue buffers for the next flush()."""

    def flush(self) -> None:
        """Send as much as possible without blocking; run() sends the rest. Raises OSError."""

    async def run(self) -> None:
        """Send backlogged data until the connection closes or the peer stops reading for too long."""

    async def drained(self) -> None:
        """Wait until the send backlog is small."""

    def close(self) -> None:
        """Close the connection."""


class WallClock(Protocol):
    """A wall clock."""

    def now_ns(self) -> int:
        """Return nanoseconds since the Unix epoch. The value can jump in either direction."""


class SteadyClock(Protocol):
    """A monotonic clock that keeps running while the machine is suspended."""

    def now_ns(self) -> int:
        """Return nanoseconds since an arbitrary point before this process started."""


class RaftTransport(Protocol):
    """The transport for outgoing Raft messages."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send each message on a best-effort basis, and report those known to be lost. Never blocks."""


class ReplicaCalls(Protocol):
    """RPCs between the replicas of a group, other than Raft messages.

    Each call has a timeout, and raises Unreachable or the peer's Refusal or Fault.
    """

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        """Fetch a chunk of a snapshot starting at `offset`; empty at the end."""

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        """Fetch a replica's hash of the log window ending at `end`: empty if unknown, None if not ready yet."""

    async def send_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, diverged: Collection[NodeId]) -> None:
        """Send a replica the majority's hash for a window and the diverged nodes, which then shut down."""


@attrs.frozen
class SnapshotDraft:
    """A copy of the state that has no manifest yet."""

    applied: LogIndex
    id: bytes  # content id, as recorded in the manifest
    path: str


class SnapshotRepository(Protocol):
    """A node's Raft snapshots, both created locally and received. Methods block unless stated otherwise."""

    def draft(self) -> SnapshotDraft:
        """Copy the flushed state store, which can take a long time. Raises StoreFailed, CorruptStore."""

    def stop(self) -> None:
        """Stop creating drafts. A draft in progress fails promptly. Never blocks."""

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        """Turn a draft into a durable snapshot and delete all but the two newest. Raises StoreFailed."""

    def as_stored(self, manifest: Manifest) -> Manifest:
        """Return the manifest under which this node can serve a snapshot that it has received."""

    def discard(self, draft: SnapshotDraft) -> None:
        """Delete a draft."""

    def newest(self) -> Manifest | None:
        """Return the newest intact snapshot, deleting corrupt ones. Reads the entire snapshot."""

    def find(self, snapshot: bytes) -> str | None:
        """Return the path of the snapshot with this id, or None."""

    def find_verified(self, snapshot: bytes) -> str | None:
        """Like find(), but read and verify the entire snapshot, and delete it if it is corrupt."""

    def has_intact_rows(self, content: str) -> bool:
        """Return whether every row of a snapshot was intact when it was copied. Reads the entire snapshot."""

    def read(self, snapshot: bytes, offset: int) -> bytes:
        """Read a chunk starting at `offset`; empty at the end. Raises NothingToDo if the snapshot is gone."""

    def received(self, snapshot: bytes) -> int:
        """Return how many bytes of a snapshot have been received, and delete other partial transfers."""

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        """Append the next received chunk. Raises StoreFailed."""

    def complete(self, manifest: Manifest) -> None:
        """Verify a fully received snapshot and store it like a locally created one.

        Raises:
            CorruptStore: the content does not match its id, or a row is corrupt. The received data is deleted.
            StoreFailed: the disk failed.
        """


class CertificateIssuer(Protocol):
    """The cluster's certificate authority (CA). It can issue certificates only if this node has its key."""

    @property
    def ca(self) -> bytes:
        """The CA certificate (PEM)."""

    @property
    def ca_key(self) -> bytes:
        """The CA key (PEM), which every full member receives."""

    @property
    def fingerprint(self) -> bytes:
        """The SHA-256 of the CA certificate, which join tokens pin."""

    def key_of(self, csr: bytes) -> bytes:
        """Return the BLAKE3 hash of the public key in a CSR. Raises BadRequest if the CSR is invalid."""

    def issue(self, node: NodeId, csr: bytes) -> bytes:
        """Issue a certificate (PEM) for a node. Raises BadRequest if the CSR is invalid."""


class PeerCalls(Protocol):
    """RPCs to the daemons on other nodes."""

    def call(
        self, node: NodeId, request: PeerRequest, done: Callable[[PeerReply | DwError, bytes], None], timeout_s: float
    ) -> None:
        """Send a request without waiting.

        `done` is called exactly once, with the reply and its payload, the peer's error, or Unreachable.
        """

    async def request(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request and return the reply and its payload. Raises the errors that call() passes to `done`."""


class RegionCalls(Protocol):
    """RPCs to remote regions."""

    async def request(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request to a node in the region, and return the reply and its payload.

        Raises:
            Unreachable: there is no connection, or the request timed out.
            Refusal, Fault: raised by the remote region. NotTrusted means that one side does not trust the other.
        """
