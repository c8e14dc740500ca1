"""The memory that all downloads share. None waits for it, so clients that stop reading cannot stall the others."""

from typing import Final

import attrs

from dwd.model.limits import READ_BYTES_MAX
from dwd.model.units import KIB, MIB

_PIECES_MAX: Final = 4  # of one download, including the one being sent
_READ_AHEAD_BYTES: Final = 48 * MIB  # beyond this, each download has only one piece
_LARGE_PIECES_BYTES: Final = 96 * MIB  # beyond this, that piece is small
_SMALL_PIECE_BYTES: Final = 128 * KIB


@attrs.define
class ReadBudget:
    """The bytes that are being read or sent."""

    held_bytes: int = 0

    def take(self, unread: range, held_pieces: int) -> range:
        """Reserve the next piece of a download. It is empty if the download must first send one that it holds."""
        if held_pieces and (held_pieces >= _PIECES_MAX or self.held_bytes >= _READ_AHEAD_BYTES):
            return unread[:0]
        unit = READ_BYTES_MAX if self.held_bytes < _LARGE_PIECES_BYTES else _SMALL_PIECE_BYTES
        piece = unread[: unit - unread.start % unit]  # aligned, like shards and maps
        self.held_bytes += len(piece)
        return piece

    def release(self, piece: range) -> None:
        """Return a piece that has been sent or abandoned."""
        self.held_bytes -= len(piece)
