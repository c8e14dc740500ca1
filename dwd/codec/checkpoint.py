"""The seal at the end of a metadata checkpoint.

A checkpoint file is a copy of the state store, then a sealed value (dwd.codec.sealed_value) with the magic "dwfs-ckp",
then the length of that value as a little-endian u32.
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.volume_identity import VolumeIdentity, versioned_fields
from dwd.model.ids import LogIndex

LENGTH_BYTES: Final = 4
_MAGIC: Final = b"dwfs-ckp"
_VERSION: Final = 1


class CheckpointSeal(msgspec.Struct, frozen=True, array_like=True):
    """The description and checksum of a checkpoint."""

    generation: int  # increases with each checkpoint of a node
    applied: LogIndex
    taken: int  # ns since the Unix epoch
    length: int  # of the state store's copy
    digest: bytes  # its BLAKE3 hash
    identity: VolumeIdentity


_decoder = msgspec.msgpack.Decoder(CheckpointSeal)


def encode_checkpoint_seal(seal: CheckpointSeal) -> bytes:
    """Encode a seal, without the length that follows it."""
    *fields, _ = msgspec.structs.astuple(seal)
    return seal_value(_MAGIC, _VERSION, (*fields, versioned_fields(seal.identity)))


def decode_checkpoint_seal(raw: bytes) -> CheckpointSeal:
    """Decode a seal. Raises CorruptIdentity, FormatTooNew."""
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
