"""The seal at the end of a metadata checkpoint.

A checkpoint file is a copy of the state store, then a sealed value (dwd.codec.sealed_value) with the magic "dwfs-ckp",
then the length of that value as a little-endian u32. If the seal lists earlier parts, the file begins with an increment
instead of a full copy.
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.volume_identity import VolumeIdentity, versioned_fields
from dwd.model.ids import LogIndex

LENGTH_BYTES: Final = 4
_MAGIC: Final = b"dwfs-ckp"
_VERSION: Final = 2
_UNMARKED_VERSION: Final = 1


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A full copy of the state store, or an increment with the rows that have changed since the previous part."""

    generation: int  # of the checkpoint on the bricks that wrote it, or 0
    applied: LogIndex
    taken: int  # ns since the Unix epoch
    length: int
    digest: bytes  # its BLAKE3 hash
    mark: bytes  # names the state in the store's list of changes; empty if there is none


class CheckpointSeal(msgspec.Struct, frozen=True, array_like=True):
    """The description and checksum of a checkpoint."""

    generation: int  # increases with each checkpoint of a node
    applied: LogIndex
    taken: int  # ns since the Unix epoch
    length: int  # of the state store's copy
    digest: bytes  # its BLAKE3 hash
    identity: VolumeIdentity
    mark: bytes = b""  # this and the next field are in format 2
    earlier: tuple[Part, ...] = ()  # a full copy and its increments

    @property
    def chain(self) -> tuple[Part, ...]:
        """All parts of the state, of which the last is this checkpoint's own."""
        return (*self.earlier, Part(self.generation, self.applied, self.taken, self.length, self.digest, self.mark))


_decoder = msgspec.msgpack.Decoder(CheckpointSeal)


def encode_checkpoint_seal(seal: CheckpointSeal) -> bytes:
    """Encode a seal, without the length that follows it."""
    fields = (seal.generation, seal.applied, seal.taken, seal.length, seal.digest, versioned_fields(seal.identity))
    if not seal.mark:
        return seal_value(_MAGIC, _UNMARKED_VERSION, fields)
    return seal_value(_MAGIC, _VERSION, (*fields, seal.mark, seal.earlier))


def decode_checkpoint_seal(raw: bytes) -> CheckpointSeal:
    """Decode a seal. Raises CorruptIdentity, FormatTooNew."""
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
