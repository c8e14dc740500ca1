"""Command outcomes. They are stored for session retries, so they are part of the stored format."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode


class Done(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A successful outcome. `inodes` holds the new state of the affected inodes, with the main one first."""

    inodes: tuple[Inode, ...] = ()
    orphans: tuple[InodeNumber, ...] = ()  # inodes that lost their last link
    value: int = 0


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A refusal with errno `number`. Nothing was changed."""

    number: int


Outcome: TypeAlias = Done | Refused


class _Box(msgspec.Struct, frozen=True, array_like=True):
    outcome: Outcome


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Box)


def pack_outcome(outcome: Outcome) -> bytes:
    """Encode an outcome for table Q."""
    return _encoder.encode((outcome,))  # same encoding as _Box


def unpack_outcome(raw: bytes) -> Outcome:
    """Decode a value of table Q."""
    return _decoder.decode(raw).outcome
