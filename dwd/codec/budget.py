"""What background work may take on a node: DATA/budget.

A sealed value (dwd.codec.sealed_value) with the magic "dwfs-bud".
"""

from typing import Annotated, Final

import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value

_MAGIC: Final = b"dwfs-bud"
_VERSION: Final = 1
_POSITIVE: Final = msgspec.Meta(gt=0)


class Budget(msgspec.Struct, frozen=True, array_like=True):
    """At most; None: what the machine has."""

    bytes_per_s: Annotated[int, _POSITIVE] | None = None
    operations_per_s: Annotated[int, _POSITIVE] | None = None  # reads and writes of a shard
    # What is degraded is to be whole so long after it was found, whatever else goes on.
    deadline_s: Annotated[float, _POSITIVE] | None = None


_decoder = msgspec.msgpack.Decoder(Budget)


def encode_budget(budget: Budget) -> bytes:
    """The content of the file."""
    return seal_value(_MAGIC, _VERSION, budget)


def decode_budget(raw: bytes) -> Budget:
    """Read the file's content.

    Raises:
        CorruptIdentity: it is damaged or no such file.
        FormatTooNew: a newer version wrote it.
    """
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)
