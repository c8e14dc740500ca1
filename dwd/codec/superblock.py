"""The superblock page, which identifies a brick. A brick keeps two copies, and either is sufficient."""

import struct
from typing import Final

import attrs

from dwd.codec.page import seal, unseal
from dwd.model.errors import BrickFault, FormatTooNew
from dwd.model.ids import BrickId, VolumeId

_MAGIC: Final = b"DWBRICK\0"
_VERSION: Final = 1
_FIELDS: Final = struct.Struct("<16sQ16sQ")  # volume, brick, uuid, time of creation in ns


@attrs.frozen
class Superblock:
    """The identity of a brick."""

    volume: VolumeId
    brick: BrickId
    uuid: bytes  # 16 random bytes that distinguish two directories with the same brick ID
    created_ns: int

    def __str__(self) -> str:
        """Describe the brick for messages."""
        return f"brick {self.brick} of volume {self.volume.hex()}"


def encode_superblock(superblock: Superblock) -> bytes:
    """Encode a superblock page."""
    return seal(
        _MAGIC,
        _VERSION,
        _FIELDS.pack(superblock.volume, superblock.brick, superblock.uuid, superblock.created_ns),
    )


def decode_superblock(page: bytes) -> Superblock:
    """Decode and verify a superblock page.

    Raises:
        BrickFault: the page is damaged.
        FormatTooNew: it was written by a newer version.
    """
    volume, brick, uuid, created_ns = _FIELDS.unpack_from(unseal(page, _MAGIC, _VERSION, BrickFault))
    superblock = Superblock(volume=VolumeId(volume), brick=BrickId(brick), uuid=uuid, created_ns=created_ns)
    if encode_superblock(superblock) != page:
        raise FormatTooNew("the superblock has fields that this program does not support")
    return superblock
