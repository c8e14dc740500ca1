"""DATA/budget: a node's resource limits for background work.

The file is a sealed value (dwd.codec.sealed_value) with the magic "dwfs-bud".
"""

from typing import Annotated, Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value

_MAGIC: Final = b"dwfs-bud"
_VERSION: Final = 1
_POSITIVE: Final = msgspec.Meta(gt=0)


class Budget(msgspec.Struct, frozen=True, array_like=True):
    """Limits for background work. None means no limit."""

    bytes_per_s: Annotated[int, _POSITIVE] | None = None
    operations_per_s: Annotated[int, _POSITIVE] | None = None  # shard reads and writes
    # Degraded data should be repaired within this time of its detection, regardless of other load.
    deadline_s: Annotated[float, _POSITIVE] | None = None


_decoder = msgspec.msgpack.Decoder(Budget)


def encode_budget(budget: Budget) -> bytes:
    """Encode the budget file."""
    return seal_value(_MAGIC, _VERSION, budget)


def decode_budget(raw: bytes) -> Budget:
    """Decode the budget file.

    Raises:
        CorruptIdentity: the data is damaged or is not a budget file.
        FormatTooNew: it was written by a newer version.
    """
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
