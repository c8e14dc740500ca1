"""Policy for widening a small read to its whole block (dwfs.cache.blocks).

The rest of a block is worth fetching if the file is small enough to stay cached, or if a recent read was nearby. Random
reads of a large file fetch only what they need.
"""

from typing import Final

from dwd.model.ids import InodeNumber
from dwd.model.units import MIB

FILE_BYTES_MAX: Final = 16 * MIB  # up to this size, every read is widened
_MISSES_KEPT: Final = 128


class BlockPolicy:
    """The blocks of a mount's latest small read misses."""

    def __init__(self) -> None:
        self._misses: dict[tuple[InodeNumber, int], None] = {}  # oldest first

    def widens(self, number: InodeNumber, size: int, index: int) -> bool:
        """Record a miss in a block of a file of `size` bytes, and return whether to fetch the whole block."""
        if size <= FILE_BYTES_MAX:
            return True
        misses = self._misses
        is_near = (number, index) in misses or (number, index - 1) in misses
        misses[number, index] = None
        if len(misses) > _MISSES_KEPT:
            del misses[next(iter(misses))]
        return is_near
