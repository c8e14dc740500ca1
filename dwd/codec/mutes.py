"""DATA/mutes: the health findings that are temporarily muted on a node.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-mut".
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value

_MAGIC: Final = b"dwfs-mut"
_VERSION: Final = 1


class Mute(msgspec.Struct, frozen=True, array_like=True):
    """A muted health code. The mute ends when it expires or when the finding affects more than `count` items."""

    code: str
    until_ns: int  # since the Unix epoch
    count: int


class Mutes(msgspec.Struct, frozen=True, array_like=True):
    """All mutes of a node."""

    mutes: tuple[Mute, ...] = ()


_decoder = msgspec.msgpack.Decoder(Mutes)


def encode_mutes(mutes: Mutes) -> bytes:
    """Encode the mutes file."""
    return seal_value(_MAGIC, _VERSION, mutes)


def decode_mutes(raw: bytes) -> Mutes:
    """Decode the mutes file.

    Raises:
        CorruptIdentity: the data is damaged or is not a mutes file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
