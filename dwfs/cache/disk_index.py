"""Index of the disk cache, whose file is a ring buffer in which the oldest data is overwritten.

A *piece* is a range of one chunk of a file. Its name derives from the chunk's fingerprint, so it is never stale. It
need not fill the chunk, because the kernel may split a read at any page. A *position* counts the bytes that were ever
allocated, so it gives both the place of a piece in the ring and its age.
"""

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

import msgspec

from dwd.model.units import KIB, round_up

ALLOCATION_BYTES: Final = 16 * KIB  # the least that a piece occupies, which limits the memory for small pieces
ALIGNMENT_BYTES: Final = 4 * KIB  # as direct I/O requires
FRAME_BYTES: Final = 64 * KIB  # of data, encrypted as one message
TAG_BYTES: Final = 16


class Piece(msgspec.Struct, frozen=True, gc=False):
    """A range of a chunk and its place in the cache."""

    name: bytes
    start: int  # in the chunk
    length: int
    position: int
    nonce: bytes

    @property
    def end(self) -> int:
        """The end of the range in the chunk."""
        return self.start + self.length


def sealed_bytes(length: int) -> int:
    """Return the length of data after encryption."""
    return length + -(-length // FRAME_BYTES) * TAG_BYTES


def occupied_bytes(length: int) -> int:
    """Return the space that a piece of this length takes in the ring."""
    return max(ALLOCATION_BYTES, round_up(sealed_bytes(length), ALIGNMENT_BYTES))


class DiskIndex:
    """The index of one cache file."""

    def __init__(self, capacity: int, stored: Iterable[Piece] = ()) -> None:
        """Index the `stored` pieces, except those that later ones have overwritten."""
        self.capacity: Final = capacity
        self.head = 0  # the next position
        self.data_bytes = 0  # of the pieces that can be found
        self._chunks: dict[bytes, list[Piece]] = {}
        self._ring: deque[Piece] = deque()  # oldest first, including unwritten and dropped pieces
        for piece in sorted(stored, key=attrgetter("position")):
            self._append(piece)
            self.publish(piece)

    def find(self, name: bytes, start: int, end: int) -> list[Piece] | None:
        """Return the pieces that cover a range of a chunk, in order, or None on a miss. Pieces may overlap."""
        candidates, pieces = self._chunks.get(name, ()), []
        while start < end:
            for piece in reversed(candidates):
                if 0 <= start - piece.start < piece.length:
                    break
            else:
                return None
            pieces.append(piece)
            start = piece.end
        return pieces

    def pieces(self, name: bytes) -> list[Piece]:
        """Return all pieces of a chunk, by their start."""
        return sorted(self._chunks.get(name, ()), key=attrgetter("start"))

    def allocate(self, name: bytes, start: int, length: int, nonce: bytes) -> Piece:
        """Reserve space for a piece that is smaller than the ring. The caller writes and then publishes it."""
        fits = self.head % self.capacity + occupied_bytes(length) <= self.capacity
        piece = Piece(name, start, length, self.head if fits else round_up(self.head, self.capacity), nonce)
        self._append(piece)
        return piece

    def publish(self, piece: Piece) -> None:
        """Make a written piece visible, unless its space has been allocated again."""
        if piece.position >= self.head - self.capacity:
            self._chunks.setdefault(piece.name, []).append(piece)
            self.data_bytes += piece.length

    def drop(self, piece: Piece) -> None:
        """Remove a piece that is damaged or overwritten."""
        pieces = self._chunks.get(piece.name, [])
        if piece in pieces:
            pieces.remove(piece)
            self.data_bytes -= piece.length
            if not pieces:
                del self._chunks[piece.name]

    def _append(self, piece: Piece) -> None:
        self.head = piece.position + occupied_bytes(piece.length)
        while self._ring and self._ring[0].position < self.head - self.capacity:
            self.drop(self._ring.popleft())
        self._ring.append(piece)
