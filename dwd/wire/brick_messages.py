"""Messages about the bricks of another node, on connections of their own; one request at a time on each.

Rules: bytes of shards travel as payload. A shard that is written carries its own checksums, and bytes that were read
the XXH3-64 of what was verified at the disk: whoever receives them checks. A request names the brick and its uuid, so
that none is performed on another brick that took its number. Any may be answered by PeerFailed.
"""

from typing import Final, TypeAlias

import msgspec

from dwd.codec.shard_header import HEADER_BYTES
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.units import KIB
from dwd.wire.peer_messages import PeerDone, PeerFailed, Traced, checked_context

NAMES_MAX: Final = 4096  # of shards in one ShardNames
IMAGE_BYTES_MAX: Final = HEADER_BYTES + SEGMENT_BYTES_MAX  # of a shard: the whole segment where it has no others
BRICK_BODY_BYTES_MAX: Final = 128 * KIB
ASIDE_SINCE: Final = 7  # version of the protocol: SetAside, ListAside, TakeBack


class ProbeBrick(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Whether the brick is there -> PeerDone."""

    brick: BrickId
    uuid: bytes


class WriteShard(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Store a shard, whose image is the payload -> PeerDone, when it is durable."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ReadShard(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A verified range of a shard's body -> ShardBytes."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    offset: int
    length: int


class ReadBody(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """All of a shard's body, verified, which has this length -> ShardBytes."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    length: int


class VerifyShard(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Read all of a shard where it lies, and check it -> PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class RemoveShard(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Delete a shard -> PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ListShards(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Every shard -> ShardNames, as many as it takes."""

    brick: BrickId
    uuid: bytes


class AskSpace(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The room of its device -> RoomThere."""

    brick: BrickId
    uuid: bytes


class SetAside(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Keep a shard out of sight for a grace, or delete it if there is no room for that -> PeerDone."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex


class ListAside(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """What was set aside -> ShardNames, as many as it takes."""

    brick: BrickId
    uuid: bytes


class TakeBack(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Let a shard that was set aside count again, if it is of the segment with this digest -> TakenBack."""

    brick: BrickId
    uuid: bytes
    segment: SegmentId
    index: ShardIndex
    digest: bytes


BrickRequest: TypeAlias = (
    ProbeBrick
    | WriteShard
    | ReadShard
    | ReadBody
    | VerifyShard
    | RemoveShard
    | ListShards
    | AskSpace
    | SetAside
    | ListAside
    | TakeBack
)


class ShardBytes(msgspec.Struct, frozen=True, array_like=True, tag=64):
    """The payload is the bytes, and this their XXH3-64."""

    checksum: int


class ShardNames(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Some of the shards; `complete` when nothing follows."""

    names: tuple[tuple[SegmentId, ShardIndex], ...]
    complete: bool


class RoomThere(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """Bytes of a device, which has this number among its node's."""

    total: int
    free: int
    device: int


class TakenBack(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """Whether the shard was kept, and is in its place again."""

    is_back: bool


BrickReply: TypeAlias = PeerDone | PeerFailed | ShardBytes | ShardNames | RoomThere | TakenBack

_encoder: Final = msgspec.msgpack.Encoder()
_request_decoder: Final[msgspec.msgpack.Decoder[BrickRequest]] = msgspec.msgpack.Decoder(BrickRequest)
_traced_decoder: Final[msgspec.msgpack.Decoder[BrickRequest | Traced]] = msgspec.msgpack.Decoder(BrickRequest | Traced)
_reply_decoder: Final[msgspec.msgpack.Decoder[BrickReply]] = msgspec.msgpack.Decoder(BrickReply)


def encode_brick(message: BrickRequest | BrickReply) -> bytes:
    """The body of a frame."""
    return _encoder.encode(message)


def decode_brick_request(body: bytes) -> BrickRequest:
    """Read a request. Raises BadRequest: it is none."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a request to a brick: {error}") from error


def decode_traced_brick_request(body: bytes) -> tuple[BrickRequest, bytes]:
    """Read a request, and the context that it came with; empty: it is not traced. Raises BadRequest: it is none."""
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a request to a brick: {error}") from error
    if isinstance(message, Traced):
        return decode_brick_request(bytes(message.request)), checked_context(message)
    return message, b""


def decode_brick_reply(body: bytes) -> BrickReply:
    """Read a reply. Raises BadRequest: it is none."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a brick's reply: {error}") from error
