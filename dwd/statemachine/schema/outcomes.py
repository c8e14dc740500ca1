"""Command outcomes. They are stored for session retries, so they are part of the stored format."""

from typing import Final, TypeAlias

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.records import INODE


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
_encode_inode = INODE.encode
_DONE_TAG: Final = Done.__struct_config__.tag
_decoder = msgspec.msgpack.Decoder(_Box)


def pack_outcome(outcome: Outcome) -> bytes:
    """Encode an outcome for table Q and for comparison between replicas. Inodes have the form of their rows."""
    if type(outcome) is Done and outcome.inodes:
        rows = [msgspec.Raw(_encode_inode(inode)) for inode in outcome.inodes]
        return _encoder.encode(((_DONE_TAG, rows, outcome.orphans, outcome.value),))
    return _encoder.encode((outcome,))  # same encoding as _Box


def unpack_outcome(raw: bytes) -> Outcome:
    """Decode a value of table Q."""
    return _decoder.decode(raw).outcome
