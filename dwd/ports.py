"""What the shell owes the cores and services: Protocols, with what each call promises.

Calls that may block say so; services run them in worker threads. An adapter raises Fault (or the
Refusal that it names), never a bare OSError.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Literal, Protocol

import attrs

from dwd.codec.memory import Buffer
from dwd.model.errors import DwError
from dwd.model.ids import BrickId, LogIndex, NodeId, SegmentId, ShardIndex, Term
from dwd.model.region import RegionId
from dwd.namespace.store import Store
from dwd.raft.types import Manifest, Message
from dwd.wire.peer_messages import PeerReply, PeerRequest
from dwd.wire.region_messages import RegionRequest


@attrs.frozen
class BrickSpace:
    """Room of the file system that a brick stands on, in bytes."""

    total: int
    free: int  # for unprivileged users: the reserve of the file system itself is not ours
    device: int  # st_dev: bricks with the same device share room and fate


class Brick(Protocol):
    """A directory on one disk that holds shards."""

    @property
    def id(self) -> BrickId:
        """The identity in its superblock."""

    @property
    def uuid(self) -> bytes:
        """What tells it from every other folder that was ever given its id."""

    def probe(self) -> None:
        """See that the folder is still there, and still this brick. Changes nothing. Blocks.

        Raises:
            BrickFault: it is gone, or cannot be read.
            VolumeMismatch: another brick lies in its place.
        """

    def close(self) -> None:
        """Close the files that are kept open for reading; another read opens them anew."""

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body), durable when this returns, its name too. Blocks."""

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Bytes [offset, offset+length) of a shard's body, each block verified against its checksum.

        With wait=False: None if the bytes are not in memory (never blocks on the disk).

        Raises:
            CorruptShard: a checksum, the header or the length is wrong, or it is another shard.
            ShardMissing: there is no such file.
            BrickFault: the disk failed.
        """

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Fill a buffer, as long as the shard's body, with all of it, verified. Blocks. Raises as read()."""

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Read all of a shard and check it, header and every block. Blocks. Raises as read()."""

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard; one that is not there is no error. Blocks."""

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Every shard file here, in no order; files that are none are passed over. Blocks."""

    def set_aside(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Keep a shard out of sight for a grace; delete it if there is no room for that. Blocks. Raises BrickFault.

        False: it stays as it is, for the brick's node is too old to keep it. One that is not there is no error.
        """

    def list_aside(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """What was set aside, and may be there yet; 100,000 at most. Blocks. Raises BrickFault."""

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Let what was set aside count again, durably, if it is of the segment with this digest; whether it was.

        Blocks. Raises BrickFault.
        """

    def space(self) -> BrickSpace:
        """Room on the device. Raises BrickFault."""


@attrs.frozen
class StoreStatistics:
    """What a DurableStore holds in memory and has done since it was opened."""

    applied_index: LogIndex
    durable_index: LogIndex
    pending_rows: int
    pending_bytes: int
    cached_rows: int
    cached_bytes: int
    file_reads: int  # rows looked for in the file: everything before it missed
    flushes: int
    flushed_rows: int


class DurableStore(Store, Protocol):
    """A Store that survives: writes become durable in whole batches, in order, with their log index.

    Changes gather in memory, where get() and range() see them at once. One thread owns the store; at a
    border between commands it calls begin_flush(), a worker thread performs write_flush() while the
    owner goes on reading and changing, and the owner calls end_flush(). The store sets no bound to
    what is pending: its owner watches pending_rows and pending_bytes, flushes, and waits.
    """

    @property
    def durable_index(self) -> LogIndex:
        """All commands up to here will be there after a power cut; the log may forget them."""

    @property
    def applied_index(self) -> LogIndex:
        """The last command whose effects are in the store (when opened: the last that survived)."""

    @property
    def pending_rows(self) -> int:
        """Rows changed since the last flush began; each costs some 300 bytes of memory beyond its own."""

    @property
    def pending_bytes(self) -> int:
        """Bytes of keys and values among them."""

    def count_durable(self, start: bytes, end: bytes, most: int) -> int:
        """How many rows of [start, end) are durable, up to `most`: much quicker than a range."""

    def collect(self, rows: dict[bytes, bytes | None] | None) -> None:
        """From now on put each change into `rows` too, a removed row as None. Without `rows`: no more."""

    def mark_applied(self, index: LogIndex) -> None:
        """Say that every effect of the commands up to `index` has been put: a batch may end here."""

    def begin_flush(self) -> bool:
        """Set what is pending apart for write_flush(). Only right after mark_applied(). Never blocks.

        False: all that was applied is durable already, and there is no flush to write or to end.
        """

    def write_flush(self) -> None:
        """Make that batch durable, whole, with its index. Blocks. Raises StoreFailed: the process must end."""

    def end_flush(self) -> None:
        """Take note of a write_flush() that returned: durable_index rises. Never blocks."""

    def write_replacement(self, path: str) -> None:
        """Put the content of another store's file in the place of all that is durable, or change nothing.

        Blocks: for a worker thread. The owner begins no flush meanwhile, and goes on reading what was.

        Raises:
            CorruptStore, VolumeMismatch, FormatTooNew: the file is no state of this volume.
            StoreFailed: it is not durable. The process must end.
        """

    def end_replacement(self) -> None:
        """Take note of a write_replacement() that returned: both indices are the file's, and nothing is pending."""

    def quick_check(self) -> list[str]:
        """Read all that is durable, and say what is wrong with it (nothing: empty). Blocks: for a worker thread."""

    def statistics(self) -> StoreStatistics:
        """An immutable snapshot."""

    def close(self) -> None:
        """Let go of the files. What is pending is dropped: the log has it. Blocks."""


@attrs.frozen(order=True)
class WalEnd:
    """How long a log is at least, when all that was appended is synced."""

    file: int  # the number of the last
    length: int  # of that file


class Wal(Protocol):
    """The log on disk: records are appended, made durable, and forgotten from the front."""

    @property
    def appended_sequence(self) -> int:
        """The last record that is in the file."""

    @property
    def synced_sequence(self) -> int:
        """The last record that survives a power cut."""

    @property
    def end(self) -> WalEnd:
        """How long it is, with what was filled for records to come."""

    def append(self, payload: bytes) -> None:
        """Add one record; it is in the file (it survives a crash of the process) when this returns."""

    def sync(self) -> None:
        """Make every record appended so far survive a power cut. Blocks. A failure ends the process."""

    def forget_before(self, position: int) -> None:
        """Files whose records all lie before the record with this sequence number may go. Blocks."""


@attrs.frozen
class MirrorPlan:
    """What is to be done about the mirrors of the metadata."""

    leave: tuple[BrickId, ...] = ()
    join: tuple[BrickId, ...] = ()
    renew: tuple[BrickId, ...] = ()  # their logs have grown long: a new snapshot is due


@attrs.frozen
class Rot:
    """Damage on a brick in what is no shard."""

    brick: BrickId
    what: Literal["mirror", "superblock"]
    detail: str


class Mirrors(Protocol):
    """The copies of log and state store on bricks (DESIGN D5). What fails is given up, said, and tried again later.

    To join: begin_joining(), fill(), follow(); then flush the state store, and admit().
    """

    def survey(self, losses: int) -> MirrorPlan:
        """Look at every brick. `losses`: the bricks that the strongest policy may lose. Blocks."""

    def verify(self, *, mend: bool) -> list[Rot]:
        """Read all mirrors and superblocks. Blocks. A mirror is mended by joining anew: the next survey() says so."""

    def leave(self, brick: BrickId) -> None:
        """End a mirror that is not wanted there any more. Never blocks."""

    def begin_joining(self, brick: BrickId, cut: bytes) -> None:
        """Keep every record from now on for a new mirror; `cut` stands for all before. Never blocks."""

    def fill(self, brick: BrickId) -> bool:
        """Begin the new mirror's log. Blocks. False: it is given up."""

    def follow(self, brick: BrickId) -> bool:
        """Give the new mirror every record from now on. Hardly blocks. False: it is given up."""

    def admit(self, brick: BrickId) -> None:
        """Give it its snapshot, of what the state store has flushed; then it counts. Blocks."""

    def renew(self, brick: BrickId, position: int) -> None:
        """Take a new snapshot; then the mirror's log may forget what lies before this record. Blocks."""


class ReachKeeper(Protocol):
    """The second place of how far a replica has gone, which damage of its log leaves alone (dwd.raft.recovering)."""

    def want(self, term: Term, *, sole: bool) -> None:
        """What is written next is said in this term; or to nobody, by the only member. Never blocks."""

    def begin(self, end: WalEnd) -> None:
        """Make durable what was wanted, and that the log is so long. Blocks. A failure ends the process."""

    def keep(self, end: WalEnd) -> None:
        """The same; if it was longer, it stays so."""


class WallClock(Protocol):
    """The time of day."""

    def now_ns(self) -> int:
        """Nanoseconds since 1970, UTC; it may jump, in either direction."""


class SteadyClock(Protocol):
    """A clock that never jumps and never stops, not even while the machine sleeps."""

    def now_ns(self) -> int:
        """Nanoseconds since some moment before this process began."""


class Outbox(Protocol):
    """The way of consensus to other nodes."""

    def send(self, messages: Sequence[Message]) -> None:
        """Send each to its receiver, or lose it; what is lost for certain is reported. Never blocks."""


class ReplicaCalls(Protocol):
    """What the replicas of a group ask each other beside the messages of consensus.

    All raise Unreachable, or the other's Refusal or Fault; each has its deadline.
    """

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        """The bytes of a snapshot's content from an offset on: some, or none at its end."""

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        """What a replica's window of the log that ends here came to; empty: it does not know; None: not yet."""

    async def tell_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:
        """Tell a replica what that window came to on most of them, and who differs: those end themselves."""


@attrs.frozen
class SnapshotDraft:
    """A copy of the state that has no manifest yet."""

    applied: LogIndex
    id: bytes  # names its content: what a manifest carries
    path: str


class SnapshotShelf(Protocol):
    """The snapshots of a node: copies of its state to give away, and those that it was given. All block."""

    def draft(self) -> SnapshotDraft:
        """Copy what the state store has flushed; it may take long. Raises StoreFailed, CorruptStore."""

    def stop(self) -> None:
        """No draft is wanted any more: one that is being made fails soon. Never blocks."""

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        """Make a draft a durable snapshot; older ones than the two newest go. Raises StoreFailed."""

    def discard(self, draft: SnapshotDraft) -> None:
        """Delete a draft."""

    def newest(self) -> Manifest | None:
        """The newest whose every byte is as it was written; damaged ones are deleted. Reads all of it."""

    def find(self, snapshot: bytes) -> str | None:
        """Where the content lies that has this id, or None."""

    def find_whole(self, snapshot: bytes) -> str | None:
        """As find(), if its every byte is as it was written; a damaged one is deleted. Reads all of it."""

    def has_sound_rows(self, content: str) -> bool:
        """Whether no row of a content had rotted before it was copied. Reads all of it."""

    def read(self, snapshot: bytes, offset: int) -> bytes:
        """Some of its content from an offset on; none at the end. Raises NothingToDo: it is gone."""

    def received(self, snapshot: bytes) -> int:
        """How many bytes of another's snapshot are here; what is here of others is deleted."""

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        """Add the bytes that follow. Raises StoreFailed."""

    def complete(self, manifest: Manifest) -> None:
        """All was received: verify it, and make it a snapshot like our own.

        Raises:
            CorruptStore: it is not what its id says, or a row of it has rotted; what was received is deleted.
            StoreFailed: the disk failed.
        """


class CertificateIssuer(Protocol):
    """The cluster's own authority, as far as this node holds its key."""

    @property
    def ca(self) -> bytes:
        """Its certificate (PEM)."""

    @property
    def ca_key(self) -> bytes:
        """Its key (PEM): what a full member is given."""

    @property
    def fingerprint(self) -> bytes:
        """SHA-256 of its certificate: what a token pins."""

    def key_of(self, csr: bytes) -> bytes:
        """BLAKE3 of the public key that a certificate is asked for. Raises BadRequest: it is no request."""

    def issue(self, node: NodeId, csr: bytes) -> bytes:
        """A certificate (PEM) for a node. Raises BadRequest: it is no request."""


class PeerCalls(Protocol):
    """Calls to the daemons of other nodes."""

    def call(
        self, node: NodeId, request: PeerRequest, done: Callable[[PeerReply | DwError, bytes], None], timeout_s: float
    ) -> None:
        """Ask without waiting. `done` gets the reply and its payload, or the peer's failure, or Unreachable; once."""

    async def ask(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Ask and wait; the reply and its payload. Raises what call() hands out."""


class RegionCalls(Protocol):
    """Calls to other regions."""

    async def ask(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Ask one of its nodes, and wait; the reply and its payload.

        Raises:
            Unreachable: there is no connection, or no answer in time.
            Refusal, Fault: the other region's; NotTrusted: it does not know us, or we do not know who answers.
        """
