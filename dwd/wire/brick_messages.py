"""The protocol for accessing another node's bricks, with one request at a time per dedicated connection.

Shard data travels as the frame payload, and the receiver verifies it. A written shard carries its own checksums; a read
reply carries the XXH3-64 of the data that was verified on disk. Each request names both the brick id and its uuid, so
it cannot run on a different brick that took over the id. Any request may get a PeerFailed reply.
"""

from typing import ClassVar, Final, TypeAlias

import msgspec

from dwd.codec.shard_header import HEADER_BYTES
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.segment import Segment
from dwd.model.units import KIB
from dwd.wire.peer_messages import PeerDone, PeerFailed, Traced, checked_context

NAMES_MAX: Final = 4096  # shards per ShardNames reply
REMOVALS_MAX: Final = 64  # shards per RemoveShards, which a busy hard disk deletes well within the timeout
IMAGE_BYTES_MAX: Final = HEADER_BYTES + STORED_BYTES_MAX  # largest shard: a header and a whole segment
BRICK_BODY_BYTES_MAX: Final = 128 * KIB
QUARANTINE_SINCE: Final = 7  # first protocol version with QuarantineShard, ListQuarantined and RestoreShard


class ProbeBrick(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Check that the brick is available. Reply: PeerDone."""

    brick: BrickId
    uuid: bytes


class WriteShard(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Store the shard in the payload or, if that is empty, the prepared one. Reply: PeerDone, once it is durable."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ReadShard(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Read and verify a range of a shard's body. Reply: ShardBytes."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    offset: int
    length: int


class ReadBody(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Read and verify a shard's whole body, which must be `length` bytes. Reply: ShardBytes."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    length: int


class VerifyShard(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Verify a whole shard on the node that stores it. Reply: PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class RemoveShard(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Delete a shard. Reply: PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ListShards(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """List all shards. Reply: one or more ShardNames."""

    brick: BrickId
    uuid: bytes


class AskSpace(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Get the capacity and free space of the brick's device. Reply: BrickSpaceReply."""

    brick: BrickId
    uuid: bytes


class QuarantineShard(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Quarantine a shard for a grace period, or delete it if there is no space for that. Reply: PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ListQuarantined(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """List the quarantined shards. Reply: one or more ShardNames."""

    brick: BrickId
    uuid: bytes


class RestoreShard(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Restore a quarantined shard if it belongs to the segment with this digest. Reply: ShardRestored."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    digest: bytes


class AskTicketKey(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Get what is needed to issue tickets for the node. Reply: TicketKey. Requires cluster version 8."""

    brick: ClassVar[BrickId] = BrickId(0)  # none, so that no disk delays it


class ListShardsFrom(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Like ListShards, from one shard directory on. This and the following need a node that supports version 8."""

    brick: BrickId
    uuid: bytes
    directory: int


class RemoveShards(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Delete several shards. Reply: PeerDone."""

    brick: BrickId
    uuid: bytes
    shards: tuple[tuple[SegmentId, ShardIndex], ...]


class AskTraffic(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Get the number of bytes that the brick's disk has transferred. Reply: TrafficReply."""

    brick: BrickId
    uuid: bytes


class PrepareShard(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Copy or reconstruct a shard into memory, where it awaits a WriteShard for 30 s. Reply: ShardPrepared."""

    brick: BrickId
    uuid: bytes
    segment: Segment
    index: ShardIndex
    sources: tuple[ShardIndex, ...]  # k other shards, or only the shard itself


ShardRequest: TypeAlias = (
    ProbeBrick
    | WriteShard
    | ReadShard
    | ReadBody
    | VerifyShard
    | RemoveShard
    | ListShards
    | AskSpace
    | QuarantineShard
    | ListQuarantined
    | RestoreShard
    | ListShardsFrom
    | RemoveShards
    | AskTraffic
    | PrepareShard
)
BrickRequest: TypeAlias = ShardRequest | AskTicketKey


class ShardBytes(msgspec.Struct, frozen=True, array_like=True, tag=64):
    """Shard data, in the payload, with its XXH3-64 checksum."""

    checksum: int


class ShardNames(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """One page of a shard listing; `complete` marks the last."""

    names: tuple[tuple[SegmentId, ShardIndex], ...]
    complete: bool


class BrickSpaceReply(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """The capacity and free bytes of a device, and the number that identifies it on its node."""

    total: int
    free: int
    device: int
    inodes: int | None = None  # free outside the reserve; nil: no limit is known


class ShardRestored(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """Whether the shard was found in quarantine and restored."""

    is_back: bool


class TicketKey(msgspec.Struct, frozen=True, array_like=True, tag=68):
    """A node's current ticket key, its monotonic clock, and the directories that a place may name."""

    key: bytes
    clock: float
    data_directory: bytes
    shard_directories: dict[BrickId, bytes]


class TrafficReply(msgspec.Struct, frozen=True, array_like=True, tag=69):
    """The bytes read and written since an arbitrary time."""

    bytes: int
    device: int  # 0: only the daemon's transfers on this brick are counted


class ShardPrepared(msgspec.Struct, frozen=True, array_like=True, tag=70):
    """Whether the shard is in memory. It is not if a source could not be read, or too many shards are waiting."""

    is_ready: bool


BrickReply: TypeAlias = (
    PeerDone
    | PeerFailed
    | ShardBytes
    | ShardNames
    | BrickSpaceReply
    | ShardRestored
    | TicketKey
    | TrafficReply
    | ShardPrepared
)

_encoder: Final = msgspec.msgpack.Encoder()
_request_decoder: Final[msgspec.msgpack.Decoder[BrickRequest]] = msgspec.msgpack.Decoder(BrickRequest)
_traced_decoder: Final[msgspec.msgpack.Decoder[BrickRequest | Traced]] = msgspec.msgpack.Decoder(BrickRequest | Traced)
_reply_decoder: Final[msgspec.msgpack.Decoder[BrickReply]] = msgspec.msgpack.Decoder(BrickReply)


def encode_brick(message: BrickRequest | BrickReply) -> bytes:
    """Encode a message as a frame body."""
    return _encoder.encode(message)


def decode_brick_request(body: bytes) -> BrickRequest:
    """Decode a brick request. Raises BadRequest if it is malformed."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed brick request: {error}") from error


def decode_traced_brick_request(body: bytes) -> tuple[BrickRequest, bytes]:
    """Decode a brick request and its trace context (empty if untraced). Raises BadRequest if malformed."""
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed brick request: {error}") from error
    if isinstance(message, Traced):
        return decode_brick_request(bytes(message.request)), checked_context(message)
    return message, b""


def decode_brick_reply(body: bytes) -> BrickReply:
    """Decode a brick reply. Raises BadRequest if it is malformed."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed brick reply: {error}") from error
