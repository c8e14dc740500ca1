"""The page stored next to a state store snapshot: its volume, applied index, length and digest."""

import struct
from typing import Final

import attrs

from dwd.codec.page import seal, unseal
from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, VolumeId

_MAGIC: Final = b"DWSNAPS\0"
_VERSION: Final = 1
_FIELDS: Final = struct.Struct("<16sQQ32s")  # volume, applied index, bytes, BLAKE3


@attrs.frozen
class SnapshotSeal:
    """The expected identity and content of a snapshot."""

    volume: VolumeId
    applied: LogIndex
    length: int
    digest: bytes


def encode_snapshot_seal(sealed: SnapshotSeal) -> bytes:
    """Encode a snapshot seal page."""
    return seal(_MAGIC, _VERSION, _FIELDS.pack(sealed.volume, sealed.applied, sealed.length, sealed.digest))


def decode_snapshot_seal(page: bytes) -> SnapshotSeal:
    """Decode and verify a snapshot seal page.

    Raises:
        CorruptStore: the page is damaged.
        FormatTooNew: it was written by a newer version.
    """
    volume, applied, length, digest = _FIELDS.unpack_from(unseal(page, _MAGIC, _VERSION, CorruptStore))
    return SnapshotSeal(VolumeId(volume), LogIndex(applied), length, digest)
