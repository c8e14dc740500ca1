"""The protocol between regions: joining, replication, resync and membership gossip.

A JOIN connection carries JoinRegion, from a cluster that has a token but is not yet a member. A REGION connection
carries the other requests, from a node with a member region's certificate. Files are pulled: a region requests what it
lacks. Users and profiles are pushed. Tags and field order are part of the wire format, and the tag space is
shared with dwd.wire.peer_messages.
"""

from typing import Annotated, Final, TypeAlias

import msgspec

from dwd.codec.buffer_pool import Buffer
from dwd.codec.compression import pack, unpack
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.limits import PEER_BODY_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.log_history import LogHistory
from dwd.model.region import NO_REGION, RealmId, RegionId, VersionVector
from dwd.model.units import KIB
from dwd.model.user import User
from dwd.statemachine.geo.comparison import LeafSample, ReplicationPosition
from dwd.statemachine.geo.merkle import InodeRange, Subtree
from dwd.statemachine.geo.missing_data import Origin
from dwd.statemachine.geo.resync_messages import CopiedRanges, ResyncPage, ResyncQuery, ResyncSnapshot
from dwd.statemachine.schema.commands import FileData, Shipped
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.region_commands import Ballot, PutRealm, PutRegion
from dwd.wire.messages import Mutation

FEED_ROWS_MAX: Final = 1024  # per reply, which is truncated at this limit
FEED_BYTES_MAX: Final = 1 << 20  # likewise
FEED_WAIT_S_MAX: Final = 30.0  # a longer wait is refused
COMPRESSION_SINCE: Final = 5  # first protocol version with compression
COMPRESS_INLINE_BYTES: Final = 32 * KIB  # larger messages are compressed and decompressed in a thread
REGION_BODY_BYTES_MAX: Final = SEGMENT_BYTES_MAX + (1 << 20)  # a larger request drops the connection


class Profiles(msgspec.Struct, frozen=True, array_like=True, tag=76):
    """The compliance profiles of a region."""

    index: LogIndex = LogIndex(0)  # of its state, which orders its reports
    enabled: tuple[str, ...] = ()  # in JoinRegion: those that it can enable
    required: tuple[str, ...] = ()  # of the regions that receive its data


class JoinRegion(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Join the group as a region. A retry from the same cluster is idempotent. Reply: RegionAccepted."""

    secret: bytes  # from the join token
    volume: VolumeId
    name: str  # empty: a name is assigned
    addresses: tuple[str, ...]  # the listen addresses of its nodes
    authority: bytes  # PEM
    witness: bool = False  # the region votes but stores no data
    version: int = BASELINE  # its cluster version
    profiles: Profiles = Profiles()


class EncryptedJoinRegion(JoinRegion, frozen=True, array_like=True, tag=72):
    """JoinRegion from an encrypted volume. A release that cannot require encryption does not understand it."""


class AskFeed(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Long-poll for the commands that the remote region accepted after `after`. Reply: Feed."""

    after: LogIndex
    wait: float  # maximum wait in seconds
    rate: int = 0  # rate limit for the reply in bytes/s, as in all bulk requests; 0: unlimited
    origin: RegionId = NO_REGION  # to a witness: the region, possibly lost, whose stored commands are wanted
    stream: int = 0  # requests in a stream continue from the previous reply and ignore `after`; 0: no stream


class FetchSegment(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Fetch the segment that a replicated command refers to. Reply: SegmentBytes."""

    index: LogIndex  # log index of that command
    rate: int = 0
    exact: bool = False  # the caller accepts missing ranges; an older region gets substitute bytes


class AskRegions(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Exchange what each side knows about all regions. Reply: KnownRegions."""

    regions: tuple[PutRegion, ...]
    coming: tuple[LogIndex, int] | None = None  # full resync in progress: target index, approximate bytes left
    awaits_cut: bool = (
        False  # asks the receiver to announce again how much it has seen (dwd.statemachine.geo.stable_cut)
    )


class AcknowledgeFeed(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Acknowledge the feed as durable up to `index`, so it need not be kept for the sender. Reply: PeerDone."""

    index: LogIndex
    primaries: tuple[tuple[RealmId, int, RegionId], ...] = ()  # realms taken over by others: id, epoch, primary
    # the sender knows that entries after a passable command may be committed (dwd.statemachine.geo.witness_quorum)
    passes: bool = False


class BeginSync(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Open a snapshot of the remote state, replacing any already open for the sender. Reply: SyncBegun."""

    cut: bool = (
        False  # also copy active-active realms, up to their causally stable cut (dwd.statemachine.geo.stable_cut)
    )


class AskSync(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Read from the snapshot opened by BeginSync. Safe to retry. Reply: SyncAnswer."""

    sync: int
    wanted: ResyncQuery
    rate: int = 0
    weigh: CopiedRanges | None = None  # also estimate the bytes that the full resync must transfer beyond these


class FetchFiles(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Fetch file ranges, each at its given offset in the payload. Reply: SegmentBytes."""

    files: tuple[FileData, ...]
    length: int
    rate: int = 0
    # a position in the receiver's log (dwd.statemachine.geo.missing_data); None, from an older region: the current data
    moment: LogIndex | None = None
    origin: Origin | None = None  # set if `moment` refers to a third region's log


class CloseRealm(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Ask the primary region to freeze a realm that the sender is about to take over. Reply: RealmFrozen."""

    realm: RealmId
    epoch: int


class ForwardChange(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Forward a mount's change to the primary region. Retries are applied once. Reply: ForwardedChangeReply."""

    session: SessionId  # the mount's session
    request: RequestNumber
    answered: RequestNumber
    operation: Mutation


class StoreThere(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """Forward a mount's file data, like ForwardChange. The ranges point into `data`. Reply: ForwardedChangeReply."""

    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    files: tuple[FileData, ...]
    data: bytes
    append: bool = False  # as in Store


class RenewPrimaryLease(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Ask a region to confirm the sender as primary of realms with automatic failover. Reply: PrimaryLeaseReply."""

    realms: tuple[tuple[RealmId, int], ...]  # each with its epoch; empty: only test reachability


class AskVote(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """Request a vote for the sender to replace a primary region. Reply: Vote."""

    ballot: Ballot
    trial: bool  # pre-vote: only ask whether the vote would be granted


class UpdateFailoverFence(msgspec.Struct, frozen=True, array_like=True, tag=82):
    """Raise or release a witness's failover fence for the sender. Safe to retry and reorder. Reply: FailoverFence."""

    upto: LogIndex  # the sender wants to acknowledge file data up to this outbox index alone; 0: none
    replicated: LogIndex  # its possible successors have all file data up to this index


class AskFailoverFence(msgspec.Struct, frozen=True, array_like=True, tag=83):
    """Get a witness's failover fence for a primary region. Reply: FailoverFence."""

    primary: RegionId


class PackedRequest(msgspec.Struct, frozen=True, array_like=True, tag=28):
    """A compressed request. The reply is that of the request inside."""

    packed: bytes  # dwd.codec.compression


class AskSessions(msgspec.Struct, frozen=True, array_like=True, tag=29):
    """Ask which of these mount sessions, whose changes were forwarded, still exist. Reply: LiveSessionsReply."""

    sessions: tuple[SessionId, ...]
    orphans: tuple[InodeNumber, ...] = ()  # the sender's orphans that those mounts may still write to


class AskDigests(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Get the digests of the remote region's realms. Reply: RealmDigests.

    Refused unless both regions have applied the same changes. Only regions on protocol versions 6 and 7 send it.
    """

    position: VersionVector  # the sender's position (dwd.statemachine.geo.comparison)


class ConfirmRead(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Confirm a read in a realm at level Strong. Reply: ReadConfirmed.

    Refused unless the receiver agrees on the realm's primary region.
    """

    realm: RealmId
    epoch: int
    primary: RegionId


class ConfirmSeals(ConfirmRead, frozen=True, array_like=True, tag=79):
    """A ConfirmRead that also fails with DataMissing while the receiver lacks data of a sealed file in the realm."""


class BeginComparing(msgspec.Struct, frozen=True, array_like=True, tag=58):
    """Open a snapshot for a Merkle tree diff of the receiver's primary realms. Reply: ComparisonStarted."""


class AskSubtrees(msgspec.Struct, frozen=True, array_like=True, tag=59):
    """Get Merkle subtrees from a comparison or full resync snapshot. Safe to retry. Reply: Subtrees."""

    snapshot: int  # the id of the comparison or resync
    spans: tuple[InodeRange, ...]  # empty: the sender has finished
    rate: int = 0
    single_primary: bool = False  # use the tree without the realms that SyncBegun listed as merging


class AskLeaves(msgspec.Struct, frozen=True, array_like=True, tag=60):
    """Get inodes once the receiver has all of the sender's changes to them. Reply: Leaves."""

    numbers: tuple[InodeNumber, ...]
    position: VersionVector  # the sender's position
    with_paths: bool = False


class ReportProfiles(msgspec.Struct, frozen=True, array_like=True, tag=73):
    """Exchange the compliance profiles of both regions. Reply: Profiles."""

    profiles: Profiles


class EnableProfile(msgspec.Struct, frozen=True, array_like=True, tag=74):
    """Enable a compliance profile if its prerequisites are met. Safe to retry. Reply: ProfileProblems."""

    name: str
    dry_run: bool


class UserCopy(msgspec.Struct, frozen=True, array_like=True):
    """What a region knows about the users of one name."""

    key: Annotated[str, msgspec.Meta(pattern=r"^[A-Z2-7]{10}\Z")]
    user: User | None
    revoked: tuple[tuple[Annotated[str, msgspec.Meta(max_length=64)], int], ...]  # part ids, with Unix times


class MergeUsers(msgspec.Struct, frozen=True, array_like=True, tag=75):
    """Merge users and revocations into those of the receiver. Safe to retry. Reply: UsersMerged."""

    copies: tuple[UserCopy, ...]


class ProfileProblems(msgspec.Struct, frozen=True, array_like=True, tag=77):
    """The unmet prerequisites of a profile."""

    problems: tuple[tuple[str, str], ...]  # each with its remedy


class UsersMerged(msgspec.Struct, frozen=True, array_like=True, tag=78):
    """The state of the replying region's users."""

    accepts: bool  # false: it applies only revocations
    digest: bytes = b""
    problems: tuple[str, ...] = ()


class RegionAccepted(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """The identity and group configuration for a new region."""

    region: RegionId  # the id assigned to the new region
    group: bytes
    seed: int  # seed of the name hashes
    regions: tuple[PutRegion, ...]  # all regions, including the new one
    realms: tuple[PutRealm, ...]
    is_current: bool = False  # see dwd.statemachine.schema.group_version
    profiles: tuple[str, ...] = ()  # the new region must enable these before it receives anything


class Feed(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """A batch of replicated commands in log order, with the size of the remaining backlog."""

    entries: tuple[Shipped, ...]
    upto: LogIndex  # the batch is complete up to this index
    more: int  # commands in the backlog
    more_bytes: int  # size of those commands and the data they refer to
    torn: bool = False  # entries after `after` were discarded, so a full resync is needed
    awaited: bool = False  # a write is waiting for these entries: acknowledge immediately
    everywhere: LogIndex = LogIndex(0)  # the index that all data regions have reached
    after: LogIndex | None = None  # where the batch starts; None: at the requested index
    window: int = 1  # how many requests of the stream may be outstanding
    along: tuple[tuple[LogIndex, bytes], ...] = ()  # inline data of some segments, by command index
    history: LogHistory | None = None  # of the sender's durable log, with only the last mark


class SegmentBytes(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """Segment or file data, in the payload, with its XXH3-64 checksum."""

    checksum: int
    lacking: tuple[tuple[int, int], ...] | None = None  # unavailable (offset, length) ranges; None: not reported
    is_lost: bool = False  # those ranges are also missing in the replying region


class KnownRegions(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """All regions, as known to the replying region."""

    regions: tuple[PutRegion, ...]
    used: int | None = None  # bytes of file data in the replying region; None from older versions
    turn: int = (
        0  # its turn among the regions that must resync (dwd.statemachine.geo.stable_cut); 0: none, or an older version
    )
    version: int = BASELINE  # the cluster version of the replying region
    era: int = 0  # of its hybrid clock
    history: LogHistory | None = None  # of its durable log


class SyncBegun(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """The reply to BeginSync: a full resync has started."""

    sync: int
    begun: ResyncSnapshot


class RealmFrozen(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """The realm is frozen in the replying region. All of its changes are in the log up to `upto`."""

    upto: LogIndex


class ForwardedChangeReply(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """The outcome of a forwarded change. A region that has the outbox up to `upto` has the change."""

    outcome: Outcome
    upto: LogIndex


class PrimaryLeaseReply(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """The epoch and primary that the replying region supports for each realm.

    Realms for which it cannot make that promise now are omitted.
    """

    realms: tuple[tuple[RealmId, int, RegionId], ...]


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """The reply to a vote request."""

    objection: str  # why the vote was refused; empty if it was granted
    epoch: int  # the latest epoch known to the voter


class FailoverFence(msgspec.Struct, frozen=True, array_like=True, tag=84):
    """The witness votes for no successor until the primary reports that `upto` is replicated."""

    upto: LogIndex  # 0: there is no fence
    realms: tuple[tuple[RealmId, int], ...]  # those in which it still supports that primary, each with its epoch


class SyncAnswer(msgspec.Struct, frozen=True, array_like=True, tag=49):
    """The requested part of a resync snapshot."""

    portion: ResyncPage
    weight: int = 0  # the estimated bytes, if requested


class CompressedReply(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """A reply and its payload, concatenated and compressed."""

    body: int  # uncompressed length of the reply body
    packed: bytes  # dwd.codec.compression


class LiveSessionsReply(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """The requested sessions that still exist."""

    sessions: tuple[SessionId, ...]
    held: tuple[InodeNumber, ...] = ()  # requested orphans that are unreaped orphans there too
    named: tuple[InodeNumber, ...] = ()  # requested orphans that are still linked there


class RealmDigests(msgspec.Struct, frozen=True, array_like=True, tag=56):
    """The digest of each realm whose primary is the replying region."""

    digests: tuple[tuple[RealmId, bytes], ...]


class ReadConfirmed(msgspec.Struct, frozen=True, array_like=True, tag=57):
    """The outbox index up to which all required regions have the realm's changes.

    It is 0 if the replying region accepts no changes for the realm.
    """

    upto: LogIndex


class ComparisonStarted(msgspec.Struct, frozen=True, array_like=True, tag=61):
    """The reply to BeginComparing: a snapshot is open."""

    comparison: int
    version: int  # version of the digest format (dwd.statemachine.geo.merkle)
    moment: ReplicationPosition
    lasts: tuple[InodeNumber, ...]  # the highest inode number created by each region


class Subtrees(msgspec.Struct, frozen=True, array_like=True, tag=62):
    """One subtree for each requested span."""

    subtrees: tuple[Subtree, ...]


class Leaves(msgspec.Struct, frozen=True, array_like=True, tag=63):
    """The requested inodes."""

    sample: LeafSample


RegionRequest: TypeAlias = (
    AskFeed
    | FetchSegment
    | AskRegions
    | AcknowledgeFeed
    | BeginSync
    | AskSync
    | FetchFiles
    | CloseRealm
    | ForwardChange
    | StoreThere
    | RenewPrimaryLease
    | AskVote
    | AskSessions
    | AskDigests
    | ConfirmRead
    | BeginComparing
    | AskSubtrees
    | AskLeaves
    | ReportProfiles
    | EnableProfile
    | MergeUsers
    | ConfirmSeals
    | UpdateFailoverFence
    | AskFailoverFence
)
RegionReply: TypeAlias = (
    Feed
    | SegmentBytes
    | KnownRegions
    | SyncBegun
    | SyncAnswer
    | RealmFrozen
    | ForwardedChangeReply
    | PrimaryLeaseReply
    | Vote
    | LiveSessionsReply
    | RealmDigests
    | ReadConfirmed
    | ComparisonStarted
    | Subtrees
    | Leaves
    | Profiles
    | ProfileProblems
    | UsersMerged
    | FailoverFence
)

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[RegionRequest | PackedRequest]] = msgspec.msgpack.Decoder(
    RegionRequest | PackedRequest
)


def decode_region_request(body: bytes) -> RegionRequest | PackedRequest:
    """Decode a request from another region. Raises BadRequest if it is malformed or of any other type."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed region request: {error}") from error


def pack_request(body: bytes) -> PackedRequest | None:
    """Compress an encoded request. Return None if it should be sent uncompressed."""
    compressed = pack(body)
    return None if compressed is None else PackedRequest(compressed)


def unpack_request(request: PackedRequest) -> RegionRequest:
    """Decompress and decode a request. Raises BadRequest if it is malformed or too large."""
    found = decode_region_request(unpack(request.packed, REGION_BODY_BYTES_MAX))
    if isinstance(found, PackedRequest):
        raise BadRequest("a compressed request contains another compressed request")
    return found


def pack_reply(body: bytes, payload: Buffer) -> bytes | None:
    """Compress a reply and its payload into one frame body. Return None to send them uncompressed."""
    compressed = pack(b"".join((body, payload)) if payload else body)
    if compressed is None:
        return None
    reply = _encoder.encode(CompressedReply(len(body), compressed))
    return reply if len(reply) <= PEER_BODY_BYTES_MAX else None  # payloads have a higher limit than bodies


def unpack_reply(reply: CompressedReply) -> tuple[bytes, bytes]:
    """Decompress a reply into its body and payload. Raises BadRequest if it is malformed or too large."""
    both = unpack(reply.packed, PEER_BODY_BYTES_MAX + SEGMENT_BYTES_MAX)
    return both[: reply.body], both[reply.body :]
