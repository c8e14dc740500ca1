"""DATA/cluster/node: the name and settings that a cluster node was created with.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-nod".
"""

from typing import Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.cluster import Labels

_MAGIC: Final = b"dwfs-nod"
_VERSION: Final = 1


class NodeSettings(msgspec.Struct, frozen=True, array_like=True):
    """The settings given to `dwd init`, `dwd join` or the first `dwd token create`."""

    name: str
    listen: str  # the address to listen on
    address: str  # the address advertised to other nodes
    region: str
    zone: str
    rack: str
    witness: bool

    @property
    def labels(self) -> Labels:
        """The node's failure domain labels."""
        return Labels(self.region, self.zone, self.rack)


_decoder = msgspec.msgpack.Decoder(NodeSettings)


def encode_settings(settings: NodeSettings) -> bytes:
    """Encode the settings file."""
    return seal_value(_MAGIC, _VERSION, settings)


def decode_settings(raw: bytes) -> NodeSettings:
    """Decode the settings file.

    Raises:
        CorruptIdentity: the data is damaged or is not a settings file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
