"""The protocol between the daemons of a cluster: handshake, Raft messages, RPCs and joining.

The first frame on a connection is PeerHello. Its version range and purpose determine what may follow:

- RAFT: Raft messages, in one direction.
- CALLS: requests and replies, matched by the frame's correlation id.
- BRICKS: see dwd.wire.brick_messages.
- JOIN: only AuthorityRequest, JoinRequest and JoinRegion, for peers without a certificate.
- REGION: for nodes of other regions; see dwd.wire.region_messages.
- GROUP_CONTROL: see dwd.wire.group_messages.
- GROUP_MOUNT, GROUP_ADMIN: the bytes of the mount or admin protocol of a group other than the root group.

Tags and field order are part of the wire format.
"""

from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.wrapped_key import WrappedKey
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadRequest, ProtocolMismatch
from dwd.model.ids import (
    BrickId,
    InodeNumber,
    LogIndex,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    ShardIndex,
    VolumeId,
)
from dwd.model.log_history import LogHistory
from dwd.model.protection import Protection
from dwd.model.tiers import NOTHING_CHOSEN, PlacementSettings
from dwd.model.trace import CONTEXT_BYTES
from dwd.raft.types import Message
from dwd.statemachine.schema.commands import Operation
from dwd.wire.region_messages import (
    COMPRESSION_SINCE,
    AskDigests,
    AskLeaves,
    AskSessions,
    AskSubtrees,
    AskVote,
    BeginComparing,
    CompressedReply,
    ConfirmRead,
    EncryptedJoinRegion,
    JoinRegion,
    PackedRequest,
    RegionAccepted,
    RegionReply,
    RegionRequest,
    RenewPrimaryLease,
)

PEER_PROTOCOL_LEAST: Final = 1
# Added by version: 2: FoundDamaged; 3: Traced, CA rotation; 4: regions; 5: compression, votes; 6: digests; 7: strong
# reads, shard quarantine; 8: Merkle trees; 9: cluster versions.
PEER_PROTOCOL_MOST: Final = 9
TRACED_SINCE: Final = 3
_DIGEST_BYTES: Final = 16


class Purpose(IntEnum):
    """The purpose of a peer connection."""

    RAFT = 1
    CALLS = 2
    BRICKS = 3
    JOIN = 4
    REGION = 5  # from a node of another region
    GROUP_CONTROL = 6  # these three require cluster version 6
    GROUP_MOUNT = 7
    GROUP_ADMIN = 8


class PeerHello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message on a connection.

    `least` to `most` is the range of supported protocol versions, and `volume` is the volume being called. `node` is
    the caller, or 0 when joining. For a caller in another region, it is a node of the volume in the caller's
    certificate.
    """

    least: int
    most: int
    volume: VolumeId
    node: NodeId
    purpose: Purpose
    supports: int = BASELINE  # the newest cluster version that the caller supports
    run: bytes = b""  # random for each process; empty unless the connection is a Raft or calls link
    history: LogHistory | None = None  # of the caller's log


class Forwarded(msgspec.Struct, frozen=True, array_like=True):
    """An operation that a follower forwards to the leader, which assigns its time."""

    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    operation: Operation
    stamp: int = 0  # as in a Command; used only if all nodes support leases


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Append operations to the log, in order. Reply: Accepted, or NotLeaderReply if nothing was appended."""

    operations: tuple[Forwarded, ...]
    durable: bool = False  # reply once they are on the leader's disk; older leaders ignore this


class FetchSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Fetch the next chunk of a snapshot. Reply: SnapshotPiece, whose payload is empty at the end."""

    id: bytes
    offset: int


class ReleaseOrphans(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Report that no mount of the sending node holds these orphans any longer. Reply: PeerDone."""

    numbers: tuple[InodeNumber, ...]


class AskStateHash(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Get the hash of the entries ending at `end`, so the leader can compare replicas. Reply: StateHash."""

    end: LogIndex


class JudgedState(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Announce the majority's state hash. A node with a different hash must stop. Reply: PeerDone."""

    end: LogIndex
    digest: bytes
    odd: tuple[NodeId, ...] = ()  # nodes known to have a different hash
    rows: bytes = b""  # as in StateHash


class AdminCall(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Run an admin command on the leader; `arguments` is as in the admin protocol. Reply: AdminAnswer."""

    command: str
    arguments: bytes


class RenewRequest(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Request a new certificate for the sending node. Reply: Renewed."""

    csr: bytes  # PEM


class RenewExpired(msgspec.Struct, frozen=True, array_like=True, tag=90):
    """Request a new certificate on a join connection, because TLS refuses the old one's dates. Reply: Renewed."""

    certificate: bytes  # PEM
    csr: bytes  # PEM, for the same key


class AuthorityRequest(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Request the CA certificate whose fingerprint is in the join token. Reply: AuthorityAnswer."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Join the cluster. A retry with the same key gets the same reply. Reply: JoinAccepted."""

    secret: bytes  # from the join token
    csr: bytes  # PEM
    name: str
    address: str
    region: str
    zone: str
    rack: str
    witness: bool
    supports: int = BASELINE  # as in PeerHello


class KeyedJoinRequest(JoinRequest, frozen=True, array_like=True, tag=70):
    """JoinRequest from a node that has a root key, which requires cluster version 4."""

    key_id: str = ""


class FoundDamaged(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Report shards that could not be read from online bricks, for the leader to repair. Reply: PeerDone."""

    shards: tuple[tuple[SegmentId, ShardIndex], ...]


class SweepBrick(msgspec.Struct, frozen=True, array_like=True, tag=220):
    """Have the node that cares for a brick sweep it. Reply: PeerDone. Requires cluster version 8."""

    brick: BrickId
    at_once: bool = False  # the sender has just seen it come online
    is_purge: bool = False  # the operator has released its unknown shards


class FoundUnreferenced(msgspec.Struct, frozen=True, array_like=True, tag=221):
    """Report unreferenced shards, for the receiver to check and remove. Reply: PeerDone. Requires cluster version 8."""

    shards: tuple[tuple[BrickId, SegmentId, ShardIndex], ...]


class Traced(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """An envelope that adds a trace context (dwd.model.trace) to a peer or brick request."""

    context: bytes
    request: msgspec.Raw


class AskAuthority(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Ask which CAs the node trusts and which issued its certificate. Reply: CaStatusReply."""


class TakeAuthority(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Deliver the next CA certificate and key, which the node stores durably. Reply: PeerDone."""

    certificate: bytes  # PEM
    key: bytes  # PEM


class PrepareVersion(msgspec.Struct, frozen=True, array_like=True, tag=68):
    """Durably bar releases that lack this cluster version from the node's data directory. Reply: PeerDone."""

    version: int


class AskMetadataSpace(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """Get the free space of the data directory's device, from cluster version 7. Reply: MetadataSpace."""


PeerRequest: TypeAlias = (
    Forward
    | FetchSnapshot
    | ReleaseOrphans
    | AskStateHash
    | JudgedState
    | AdminCall
    | RenewRequest
    | RenewExpired
    | AuthorityRequest
    | JoinRequest
    | KeyedJoinRequest
    | FoundDamaged
    | SweepBrick
    | FoundUnreferenced
    | AskAuthority
    | TakeAuthority
    | PrepareVersion
    | AskMetadataSpace
    | JoinRegion
    | EncryptedJoinRegion
    | RegionRequest
    | PackedRequest
)


class PeerWelcome(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The reply to PeerHello: the negotiated protocol version and the responding node."""

    protocol: int
    node: NodeId
    supports: int = BASELINE  # the newest cluster version that the responding node supports
    run: bytes = b""  # that of the responding process
    history: LogHistory | None = None  # of the responding node's log, if the caller has sent its own


class PeerFailed(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """The request was refused or failed. `number` is an errno, or 0 if there is none."""

    code: str
    number: int
    message: str


class PeerDone(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """An empty success reply."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """The operations were appended to the leader's log and are being replicated."""

    durable: bool = False  # they reached the leader's disk while it was still the leader


class NotLeaderReply(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """The operations were not appended because this node is not the leader. `leader` is 0 if unknown."""

    leader: NodeId


class SnapshotPiece(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """A snapshot chunk, in the payload, with its XXH3-64 checksum."""

    checksum: int


class StateHash(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """The requested state hash; `digest` is empty if this node does not have it, or no longer does."""

    digest: bytes
    to_come: bool = False  # the entry has not been applied here yet
    rows: bytes = b""  # hash of the rows written; empty if unknown


def hash_parts(state_hash: bytes) -> tuple[bytes, bytes]:
    """Split a state hash into the hash of commands and outcomes and the hash of rows.

    They are sent separately, so that a node without the second can still compare the first.
    """
    return state_hash[:_DIGEST_BYTES], state_hash[_DIGEST_BYTES:]


class AdminAnswer(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """The response of an admin command, encoded as in the admin protocol."""

    report: bytes


class Renewed(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """The renewed certificate (PEM)."""

    certificate: bytes


class AuthorityAnswer(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """The cluster's CA certificate (PEM). The receiver must check it against a trusted fingerprint."""

    certificate: bytes


class JoinAccepted(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """The identity, credentials and cluster configuration for a new node."""

    node: NodeId
    volume: VolumeId
    created: int  # ns since 1970
    protection: Protection
    certificate: bytes  # PEM
    authority: bytes  # PEM
    authority_key: bytes  # PEM; empty for a witness
    addresses: tuple[tuple[NodeId, str], ...]  # of the members
    choices: PlacementSettings = NOTHING_CHOSEN  # since version 7
    version: int = BASELINE  # the cluster version


class BucketJoinAccepted(JoinAccepted, frozen=True, array_like=True, tag=69):
    """JoinAccepted from a volume with a bucket brick, which requires cluster version 3."""

    bucket: str = ""  # its URL
    in_service: bool = True  # False while it is draining


class EncodedJoinAccepted(BucketJoinAccepted, frozen=True, array_like=True, tag=71):
    """JoinAccepted from an encrypted or compressed volume. `bucket` is empty if it has none."""

    key: WrappedKey | None = None
    compresses: bool = False


class CaStatusReply(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """A node's CA state. Each CA is identified by the SHA-256 fingerprint of its certificate."""

    trusted: tuple[bytes, ...]  # the first is the signing CA
    shows: bytes  # the issuer of the node's certificate; empty if it is none of these
    holds: tuple[bytes, ...]  # the CAs whose key the node has
    current: bool  # all of the node's outbound connections use that certificate


class MetadataSpace(msgspec.Struct, frozen=True, array_like=True, tag=81):
    """The free bytes on the device of a node's data directory."""

    free: int


PeerReply: TypeAlias = (
    PeerWelcome
    | PeerFailed
    | PeerDone
    | Accepted
    | NotLeaderReply
    | SnapshotPiece
    | StateHash
    | AdminAnswer
    | Renewed
    | AuthorityAnswer
    | JoinAccepted
    | BucketJoinAccepted
    | EncodedJoinAccepted
    | CaStatusReply
    | MetadataSpace
    | RegionAccepted
    | RegionReply
    | CompressedReply
)

_encoder: Final = msgspec.msgpack.Encoder()
_hello_decoder: Final = msgspec.msgpack.Decoder(PeerHello)
_request_decoder: Final[msgspec.msgpack.Decoder[PeerRequest]] = msgspec.msgpack.Decoder(PeerRequest)
_traced_decoder: Final[msgspec.msgpack.Decoder[PeerRequest | Traced]] = msgspec.msgpack.Decoder(PeerRequest | Traced)
_reply_decoder: Final[msgspec.msgpack.Decoder[PeerReply]] = msgspec.msgpack.Decoder(PeerReply)
_raft_decoder: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)


def encode_peer(message: PeerHello | PeerRequest | PeerReply | Message) -> bytes:
    """Encode a message as a frame body."""
    return _encoder.encode(message)


def decode_hello(body: bytes) -> PeerHello:
    """Decode the first message of a connection. Raises BadRequest if it is malformed."""
    try:
        return _hello_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed peer hello: {error}") from error


def decode_peer_request(body: bytes) -> PeerRequest:
    """Decode a peer request. Raises BadRequest if it is malformed."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed peer request: {error}") from error


def in_envelope(body: bytes, context: bytes) -> bytes:
    """Wrap an encoded request in a trace envelope."""
    return _encoder.encode(Traced(context, msgspec.Raw(body)))


def checked_context(traced: Traced) -> bytes:
    """Return the envelope's trace context. Raises BadRequest if its length is wrong."""
    if len(traced.context) != CONTEXT_BYTES:
        raise BadRequest(f"a trace context must be {CONTEXT_BYTES} bytes")
    return traced.context


def decode_traced_peer_request(body: bytes) -> tuple[PeerRequest, bytes]:
    """Decode a peer request and its trace context (empty if untraced). Raises BadRequest if malformed."""
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed peer request: {error}") from error
    if isinstance(message, Traced):
        return decode_peer_request(bytes(message.request)), checked_context(message)
    return message, b""


def decode_peer_reply(body: bytes) -> PeerReply:
    """Decode a peer reply. Raises BadRequest if it is malformed."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed peer reply: {error}") from error


def decode_raft(body: bytes) -> Message:
    """Decode a Raft message. Raises BadRequest if it is malformed."""
    try:
        return _raft_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed Raft message: {error}") from error


def protocol_of(request: PeerRequest) -> int:  # noqa: PLR0911 - one case per version
    """Return the oldest protocol version that supports a request."""
    match request:
        case PrepareVersion() | AskMetadataSpace():
            return 9
        case BeginComparing() | AskSubtrees() | AskLeaves():
            return 8
        case ConfirmRead():
            return 7
        case AskDigests():
            return 6
        case PackedRequest() | AskSessions() | RenewPrimaryLease() | AskVote():
            return COMPRESSION_SINCE
        case JoinRegion():
            return 4
        case AskAuthority() | TakeAuthority():
            return 3
        case FoundDamaged():
            return 2
        case _:
            return 1


def agreed_protocol(hello: PeerHello) -> int:
    """Return the newest protocol version that both sides support.

    Raises:
        ProtocolMismatch: they have no version in common.
    """
    version = min(hello.most, PEER_PROTOCOL_MOST)
    if version < max(hello.least, PEER_PROTOCOL_LEAST):
        older = "calls" if hello.most < PEER_PROTOCOL_MOST else "answers"  # both sides show this, so avoid "this node"
        raise ProtocolMismatch(
            f"the node that calls supports protocol versions {hello.least} to {hello.most}, but the node that "
            f"answers supports {PEER_PROTOCOL_LEAST} to {PEER_PROTOCOL_MOST}: upgrade the node that {older}"
        )
    return version
