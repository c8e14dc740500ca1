"""DATA/cluster/addresses: the last known member addresses, which let a node start on its own.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-adr".
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.ids import NodeId

_MAGIC: Final = b"dwfs-adr"
_VERSION: Final = 1


class KnownAddresses(msgspec.Struct, frozen=True, array_like=True):
    """The HOST:PORT address of each member, including this node, ordered by node ID."""

    addresses: tuple[tuple[NodeId, str], ...]


_decoder = msgspec.msgpack.Decoder(KnownAddresses)


def encode_addresses(known: KnownAddresses) -> bytes:
    """Encode the addresses file."""
    return seal_value(_MAGIC, _VERSION, known)


def decode_addresses(raw: bytes) -> KnownAddresses:
    """Decode the addresses file.

    Raises:
        CorruptIdentity: the data is damaged or is not an addresses file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
