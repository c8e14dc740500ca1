"""The `mirrors` file in the data directory and on every brick: the current set of metadata mirrors.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-set". Each change increases the generation, and
is durable before anything is acknowledged that only the new generation's copies hold.
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.ids import BrickId

VERSION: Final = 1
_MAGIC: Final = b"dwfs-set"


class MirrorSet(msgspec.Struct, frozen=True, array_like=True):
    """The bricks that hold current mirrors. The data directory's own copy is always included implicitly."""

    generation: int  # starts at 1
    bricks: tuple[BrickId, ...]  # in ascending order
    wanted: int | None  # the requested mirror count; None: one more than the losses that the strongest policy tolerates
    identity: VolumeIdentity


_decoder = msgspec.msgpack.Decoder(MirrorSet)


def encode_mirror_set(mirrors: MirrorSet) -> bytes:
    """Encode the mirrors file."""
    return seal_value(_MAGIC, VERSION, mirrors)


def decode_mirror_set(raw: bytes) -> MirrorSet:
    """Decode the mirrors file.

    Raises:
        CorruptIdentity: the data is damaged or is not a mirrors file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, VERSION, _decoder)
