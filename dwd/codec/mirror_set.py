"""The `mirrors` file in the data directory and on every brick: the current set of metadata mirrors.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-set". Each change increases the generation, and
is durable before anything is acknowledged that only the new generation's copies hold. The format version is that
of the identity, so an older release cannot restore the volume from a mirror.
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.volume_identity import VolumeIdentity, identity_fields
from dwd.model.cluster_version import NEWEST
from dwd.model.ids import BrickId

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
    fields = (mirrors.generation, mirrors.bricks, mirrors.wanted, identity_fields(mirrors.identity))
    return seal_value(_MAGIC, mirrors.identity.version, fields)


def decode_mirror_set(raw: bytes) -> MirrorSet:
    """Decode the mirrors file.

    Raises:
        CorruptIdentity: the data is damaged or is not a mirrors file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, NEWEST, _decoder)
