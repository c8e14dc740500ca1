"""DATA/identity: a data directory's volume, creation parameters and brick locations.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-vol". Its format version is the cluster version
that a program must support to open the directory. Every release reads this file first, so an older one stops here.
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.codec.wrapped_key import WrappedKey
from dwd.model.cluster_version import BASELINE, NEWEST
from dwd.model.errors import BadConfig
from dwd.model.ids import BrickId, NodeId, VolumeId
from dwd.model.protection import Protection

_MAGIC: Final = b"dwfs-vol"


class BrickLocation(msgspec.Struct, frozen=True, array_like=True):
    """A brick's location. A relative path is relative to the data directory."""

    id: BrickId
    path: str


class VolumeIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a data directory: its volume, node and bricks."""

    volume: VolumeId
    node: NodeId
    created: int  # ns since the Unix epoch
    protection: Protection
    bricks: tuple[BrickLocation, ...]
    made: bool  # False until creation is complete; opening the volume completes it
    version: int = BASELINE  # raised before the log holds a command of that cluster version
    bucket: str = ""  # the URL of the bucket brick that the volume is created with; afterward, the state has it
    database: bool = False  # the log is in PostgreSQL
    key: WrappedKey | None = None  # if the volume is encrypted
    compresses: bool = False  # new segments are compressed
    group: int = 0  # set in the data directory of a replica of a group other than the root group


_decoder = msgspec.msgpack.Decoder(VolumeIdentity)


def written_path(path: str) -> str:
    """Check that a brick path can be stored in an identity, and return it.

    Raises:
        BadConfig: the path is not valid UTF-8.
    """
    try:
        path.encode()
    except UnicodeEncodeError:
        raise BadConfig(f"the brick path {path!r} is not valid UTF-8; specify another directory") from None
    return path


def identity_fields(identity: VolumeIdentity) -> tuple[object, ...]:
    """Return the fields to store. Format 1 has no version field, and unused later fields are omitted."""
    fields = versioned_fields(identity)
    return fields[:-1] if identity.version == BASELINE else fields


def versioned_fields(identity: VolumeIdentity) -> tuple[object, ...]:
    """Return the fields up to the version, and the later ones if the volume uses them."""
    fields = msgspec.structs.astuple(identity)
    if identity.group:
        return fields
    fields = fields[:-1]
    if identity.key is not None or identity.compresses:
        return fields
    return fields[:-2] if identity.bucket or identity.database else fields[:-4]


def encode_identity(identity: VolumeIdentity) -> bytes:
    """Encode the identity file."""
    return seal_value(_MAGIC, identity.version, identity_fields(identity))


def decode_identity(raw: bytes) -> VolumeIdentity:
    """Decode the identity file.

    Raises:
        CorruptIdentity: the data is damaged or is not an identity file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, NEWEST, _decoder)
