"""Messages between the daemons of a cluster: the greeting, Raft's messages, calls and their replies, joining.

Rules: the first frame of a connection is PeerHello; its version range and its purpose decide what may follow. RAFT:
Raft's messages, one way. CALLS: requests and replies, matched by the frames' correlation. BRICKS: see brick_messages.
JOIN: for who has no certificate yet: AuthorityRequest, JoinRequest and JoinRegion
only. REGION: for nodes of other regions, see region_messages. Tags and the order of fields are a format.
"""

from enum import IntEnum
from typing import Final, TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest, ProtocolMismatch
from dwd.model.ids import (
    InodeNumber,
    LogIndex,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    ShardIndex,
    VolumeId,
)
from dwd.model.protection import Protection
from dwd.model.tiers import NOTHING_CHOSEN, Choices
from dwd.model.trace import CONTEXT_BYTES
from dwd.namespace.commands import Operation
from dwd.raft.types import Message
from dwd.wire.region_messages import (
    PACKED_SINCE,
    AskDigests,
    AskLeaves,
    AskSessions,
    AskSubtrees,
    AskVote,
    AskWord,
    BeginComparing,
    ConfirmRead,
    JoinRegion,
    PackedReply,
    PackedRequest,
    RegionAccepted,
    RegionReply,
    RegionRequest,
)

PEER_PROTOCOL_LEAST: Final = 1
# 2: FoundDamaged; 3: Traced, authorities; 4: regions; 5: packed, votes; 6: digests; 7: strong reads, shards set aside;
# 8: trees of digests
PEER_PROTOCOL_MOST: Final = 8
TRACED_SINCE: Final = 3
_DIGEST_BYTES: Final = 16


class Purpose(IntEnum):
    """What a connection is for."""

    RAFT = 1
    CALLS = 2
    BRICKS = 3
    JOIN = 4
    REGION = 5  # of a node of another region


class PeerHello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message of a connection: `least` to `most` are protocol versions, `volume` the one that is called.

    `node` is who calls, and 0 for one that joins. That of another region is one of the volume in its certificate.
    """

    least: int
    most: int
    volume: VolumeId
    node: NodeId
    purpose: Purpose


class Forwarded(msgspec.Struct, frozen=True, array_like=True):
    """An operation that a follower was asked for; the leader chooses its time."""

    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    operation: Operation
    stamp: int = 0  # as of a command; only where all nodes know leases


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Operations to be logged, in this order -> Accepted, or NotLeading: nothing was logged."""

    operations: tuple[Forwarded, ...]
    durable: bool = False  # answer when they are on the leader's disk; an older one passes this over


class FetchSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The next bytes of a snapshot's content -> SnapshotPiece, the bytes as payload; none: that was all."""

    id: bytes
    offset: int


class LetGo(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """No mount of the sending node holds these orphans any more -> PeerDone."""

    numbers: tuple[InodeNumber, ...]


class AskStateHash(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The leader compares replicas: the hash of the entries that end with this one -> StateHash."""

    end: LogIndex


class JudgedState(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The majority has this hash: who has another is to end itself -> PeerDone."""

    end: LogIndex
    digest: bytes
    odd: tuple[NodeId, ...] = ()  # who is known to have another
    rows: bytes = b""  # as in StateHash


class AdminCall(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """A verb that the leader answers; `arguments` as in the admin protocol -> AdminAnswer."""

    verb: str
    arguments: bytes


class RenewRequest(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """A new certificate for the sending node -> Renewed."""

    csr: bytes  # PEM


class AuthorityRequest(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Who joins asks for the certificate that its token has the fingerprint of -> AuthorityAnswer."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """A node wants in -> JoinAccepted. Asked again with the same key after a lost reply, it gets the same answer."""

    secret: bytes  # of the token
    csr: bytes  # PEM
    name: str
    address: str
    region: str
    zone: str
    rack: str
    witness: bool


class FoundDamaged(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """The sending node could not read these shards from bricks that are there: the leader mends them -> PeerDone."""

    shards: tuple[tuple[SegmentId, ShardIndex], ...]


class Traced(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """A request that is traced, in an envelope; the same about bricks. `context`: dwd.model.trace."""

    context: bytes
    request: msgspec.Raw


class AskAuthority(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Which authorities the other node takes, and what it shows -> AuthorityStanding."""


class TakeAuthority(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """An authority that is to come, with its key: the other node keeps it, durably -> PeerDone."""

    certificate: bytes  # PEM
    key: bytes  # PEM


PeerRequest: TypeAlias = (
    Forward
    | FetchSnapshot
    | LetGo
    | AskStateHash
    | JudgedState
    | AdminCall
    | RenewRequest
    | AuthorityRequest
    | JoinRequest
    | FoundDamaged
    | AskAuthority
    | TakeAuthority
    | JoinRegion
    | RegionRequest
    | PackedRequest
)


class PeerWelcome(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The answer to PeerHello: the version that both speak, and who this is."""

    protocol: int
    node: NodeId


class PeerFailed(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """The request was refused or failed. `number` is an errno, of the system where there was one; 0: none."""

    code: str
    number: int
    message: str


class PeerDone(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Done, with nothing to say."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """The operations stand in the leader's log, and are on their way."""

    durable: bool = False  # they are on its disk, and it led still when they were


class NotLeading(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """The operations were not logged: this node does not lead. `leader`: who does, 0 if it is not known here."""

    leader: NodeId


class SnapshotPiece(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """The payload is the bytes; `checksum` is their XXH3-64."""

    checksum: int


class StateHash(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """The hash that was asked for; empty: there is none here, or not any more."""

    digest: bytes
    to_come: bool = False  # that entry is not applied here yet
    rows: bytes = b""  # the hash of the rows that were written; empty: not known


def hash_parts(state_hash: bytes) -> tuple[bytes, bytes]:
    """Of commands and outcomes, and of rows. They travel apart: who does not know the second compares the first."""
    return state_hash[:_DIGEST_BYTES], state_hash[_DIGEST_BYTES:]


class AdminAnswer(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """The report of a verb, as in the admin protocol."""

    report: bytes


class Renewed(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """A certificate (PEM)."""

    certificate: bytes


class AuthorityAnswer(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """The certificate of the cluster's authority (PEM): worth as much as its fingerprint is trusted."""

    certificate: bytes


class JoinAccepted(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """What a new node must know."""

    node: NodeId
    volume: VolumeId
    created: int  # ns since 1970
    protection: Protection
    certificate: bytes  # PEM
    authority: bytes  # PEM
    authority_key: bytes  # PEM; empty for a witness
    addresses: tuple[tuple[NodeId, str], ...]  # of the members
    choices: Choices = NOTHING_CHOSEN  # since version 7


class AuthorityStanding(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """Which authorities a node has to do with; each is a fingerprint: SHA-256 of its certificate."""

    trusted: tuple[bytes, ...]  # the first signs
    shows: bytes  # that issued its certificate; empty: none of these
    holds: tuple[bytes, ...]  # of which it has the key
    current: bool  # every connection that it has dialled shows that certificate


PeerReply: TypeAlias = (
    PeerWelcome
    | PeerFailed
    | PeerDone
    | Accepted
    | NotLeading
    | SnapshotPiece
    | StateHash
    | AdminAnswer
    | Renewed
    | AuthorityAnswer
    | JoinAccepted
    | AuthorityStanding
    | RegionAccepted
    | RegionReply
    | PackedReply
)

_encoder: Final = msgspec.msgpack.Encoder()
_hello_decoder: Final = msgspec.msgpack.Decoder(PeerHello)
_request_decoder: Final[msgspec.msgpack.Decoder[PeerRequest]] = msgspec.msgpack.Decoder(PeerRequest)
_traced_decoder: Final[msgspec.msgpack.Decoder[PeerRequest | Traced]] = msgspec.msgpack.Decoder(PeerRequest | Traced)
_reply_decoder: Final[msgspec.msgpack.Decoder[PeerReply]] = msgspec.msgpack.Decoder(PeerReply)
_raft_decoder: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)


def encode_peer(message: PeerHello | PeerRequest | PeerReply | Message) -> bytes:
    """The body of a frame."""
    return _encoder.encode(message)


def decode_hello(body: bytes) -> PeerHello:
    """Read the first message of a connection. Raises BadRequest: it is none."""
    try:
        return _hello_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a greeting: {error}") from error


def decode_peer_request(body: bytes) -> PeerRequest:
    """Read a request. Raises BadRequest: it is none."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a peer's request: {error}") from error


def in_envelope(body: bytes, context: bytes) -> bytes:
    """The body of a frame with a request that is traced."""
    return _encoder.encode(Traced(context, msgspec.Raw(body)))


def checked_context(traced: Traced) -> bytes:
    """Its context. Raises BadRequest: it is none."""
    if len(traced.context) != CONTEXT_BYTES:
        raise BadRequest(f"the context of a trace has {CONTEXT_BYTES} bytes")
    return traced.context


def decode_traced_peer_request(body: bytes) -> tuple[PeerRequest, bytes]:
    """Read a request, and the context that it came with; empty: it is not traced. Raises BadRequest: it is none."""
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a peer's request: {error}") from error
    if isinstance(message, Traced):
        return decode_peer_request(bytes(message.request)), checked_context(message)
    return message, b""


def decode_peer_reply(body: bytes) -> PeerReply:
    """Read a reply. Raises BadRequest: it is none."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a peer's reply: {error}") from error


def decode_raft(body: bytes) -> Message:
    """Read one of Raft's messages. Raises BadRequest: it is none."""
    try:
        return _raft_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a Raft message: {error}") from error


def protocol_of(request: PeerRequest) -> int:  # noqa: PLR0911 - one line a version
    """The oldest version that has this request."""
    match request:
        case BeginComparing() | AskSubtrees() | AskLeaves():
            return 8
        case ConfirmRead():
            return 7
        case AskDigests():
            return 6
        case PackedRequest() | AskSessions() | AskWord() | AskVote():
            return PACKED_SINCE
        case JoinRegion():
            return 4
        case AskAuthority() | TakeAuthority():
            return 3
        case FoundDamaged():
            return 2
        case _:
            return 1


def agreed_protocol(hello: PeerHello) -> int:
    """The newest version that both speak.

    Raises:
        ProtocolMismatch: there is none.
    """
    version = min(hello.most, PEER_PROTOCOL_MOST)
    if version < max(hello.least, PEER_PROTOCOL_LEAST):
        older = "calls" if hello.most < PEER_PROTOCOL_MOST else "answers"  # both read this: neither is "this one"
        raise ProtocolMismatch(
            f"the node that calls speaks protocol versions {hello.least} to {hello.most}, the one that answers "
            f"{PEER_PROTOCOL_LEAST} to {PEER_PROTOCOL_MOST}: bring the one that {older} up to date"
        )
    return version
