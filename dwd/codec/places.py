"""Places and tickets: the instructions by which native threads read a range of a file (dwd/system/native/place.h).

A place names the sources of some stored bytes, and the frames that they consist of if they are compressed or encrypted.
A ticket is a place that one node reads for one holder until a deadline. It is encrypted with that node's key, so the
holder can neither change its range nor learn a key that it contains.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from dwd.model.units import KIB

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

TICKET_BYTES_MAX: Final = 16 * KIB
TICKET_NONCE_BYTES: Final = 12
HOLDER_BYTES: Final = 32  # the SHA-256 of a mount's certificate
ANY_NODE: Final = bytes(HOLDER_BYTES)  # the holder of every node certificate
DISK_CACHE_LANE: Final = 1 << 62  # the lane of a brick is its id
BUCKET_CACHE_LANE: Final = 1 << 61  # plus the id of the node

_PLACE: Final = struct.Struct("<IB")  # length, number of sources
_FRAMES: Final = struct.Struct("<IIB12s")
_NO_FRAMES: Final = bytes(4)
_SOURCE: Final = struct.Struct("<BQQII")
_DEADLINE: Final = struct.Struct("<Q")  # in milliseconds


class SourceKind(IntEnum):
    """Where stored bytes are."""

    HOLE = 0
    SHARD = 1
    BUCKET_CACHE = 2
    DISK_CACHE = 3
    NODE = 4


class Source(NamedTuple):
    """A range of stored bytes. The reads of one lane share a limit."""

    kind: SourceKind
    lane: int
    offset: int
    length: int
    name: bytes = b""  # a path or a host
    proof: bytes = b""  # a shard's identity, the seed of the bucket cache's checksums, or a ticket
    number: int = 0  # a node's port, or the stored length of a segment in the bucket cache


class Frames(NamedTuple):
    """Consecutive frames of 64 KiB of data, of which the last may be shorter."""

    length: int  # of their data
    skipped: int  # the data that precedes the place
    counter_at: int  # the byte of the nonce that counts the frames
    nonce: bytes  # of the first
    key: bytes  # empty if they are not encrypted
    context: bytes = b""  # authenticated with each
    sizes: bytes = b""  # as in dwd.model.segment.Transform


def shard_identity(digest: bytes, k: int, index: int) -> bytes:
    """Return the fields of a shard's header that determine its body."""
    return digest + bytes((k, index))


def encode_place(length: int, sources: Sequence[Source], frames: Frames | None = None) -> bytes:
    """Encode the place of `length` bytes of a file. Only a single frame may have several sources."""
    parts = [_PLACE.pack(length, len(sources))]
    parts += (_NO_FRAMES,) if frames is None else (_FRAMES.pack(*frames[:4]), *map(_counted, frames[4:]))
    for source in sources:
        parts += _SOURCE.pack(*source[:4], source.number), _counted(source.name + b"\0"), _counted(source.proof)
    return b"".join(parts)


def place_length(place: bytes) -> int:
    """Return the number of bytes that a place supplies."""
    return int.from_bytes(place[:4], "little")


def seal_ticket(cipher: "AESGCM", nonce: bytes, holder: bytes, deadline: float, place: bytes) -> bytes:
    """Return a ticket. The nonce is random, and the deadline is on the monotonic clock of the cipher's node."""
    return nonce + cipher.encrypt(nonce, _DEADLINE.pack(int(deadline * 1000)) + place, holder)


def _counted(value: bytes) -> bytes:
    return len(value).to_bytes(2, "little") + value
