"""Where bytes of files lie in the one file of a disk cache, which is written round and round: the oldest go first.

Pieces are bound to the log index of their inode's last change (DESIGN D3), so they are never stale. A piece lies within
one block of its file, but need not fill it: the kernel cuts a stream at any page. It is found once it has a checksum,
which is kept here and not on the disk: so nothing that a disk does can pass for it.

Bounds: the file's bytes; and a piece takes ROOM_BYTES of them at least, which bounds the memory for small ones.
"""

from collections import deque
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import KIB, round_up
from dwfs.cache.blocks import BLOCK_BYTES
from dwfs.cache.inodes import AHEAD

ROOM_BYTES: Final = 16 * KIB


@attrs.define(eq=False)
class Piece:
    """Bytes of a file, and their place."""

    number: InodeNumber
    start: int
    length: int
    at: int  # in the cache's file
    checksum: int | None = None  # None: it is not written yet


@attrs.define(eq=False)
class _File:
    changed: LogIndex
    blocks: dict[int, list[Piece]] = attrs.field(factory=dict)


class DiskIndex:
    """Of one mount's cache."""

    def __init__(self, bytes_max: int) -> None:
        """`bytes_max`: a block at least."""
        self._bytes_max = bytes_max
        self._files: dict[InodeNumber, _File] = {}
        self._ring: deque[Piece] = deque()  # the oldest first, also those that are dropped
        self._head = 0

    def find(self, inode: Inode, start: int, end: int) -> list[Piece] | None:
        """Written pieces that cover these bytes, in their order; they may overlap. None: some are not there."""
        pieces = self._covering(inode, start, end)
        return None if pieces is None or any(piece.checksum is None for piece in pieces) else pieces

    def place(self, inode: Inode, start: int, end: int) -> list[Piece]:
        """Make room for what is not there of bytes that were read at this revision. They are to be written in order."""
        known = self._files.get(inode.number)
        if inode.changed >= AHEAD or (known is not None and known.changed > inode.changed):
            return []
        placed = []
        while start < end:
            stop = min(end, round_up(start + 1, BLOCK_BYTES))
            if self._covering(inode, start, stop) is None:
                placed.append(self._add(inode, start, stop - start))
            start = stop
        return placed

    def follow(self, before: Inode, after: Inode) -> None:
        """Nothing but times that were sent from here lies between these two: being read is no change of the bytes."""
        file = self._files.get(before.number)
        if file is None or file.changed != before.changed:
            return
        if replace(before, changed=after.changed, atime=after.atime) == after:
            file.changed = after.changed

    def drop(self, piece: Piece) -> None:
        """It is not on the disk as it should be."""
        file, index = self._files.get(piece.number), piece.start // BLOCK_BYTES
        if file is None or piece not in file.blocks.get(index, ()):
            return
        file.blocks[index].remove(piece)
        if not file.blocks[index]:
            del file.blocks[index]
        if not file.blocks:
            del self._files[piece.number]

    def clear(self) -> None:
        """Nothing is found any more."""
        self._files.clear()

    def _covering(self, inode: Inode, start: int, end: int) -> list[Piece] | None:
        file = self._files.get(inode.number)
        if file is None or file.changed != inode.changed:
            return None
        pieces = []
        while start < end:
            near = file.blocks.get(start // BLOCK_BYTES, ())
            piece = next((one for one in near if one.start <= start < one.start + one.length), None)
            if piece is None:
                return None
            pieces.append(piece)
            start = piece.start + piece.length
        return pieces

    def _add(self, inode: Inode, start: int, length: int) -> Piece:
        piece = Piece(inode.number, start, length, self._make_room(round_up(length, ROOM_BYTES)))
        self._ring.append(piece)
        file = self._files.get(inode.number)
        if file is None or file.changed != inode.changed:
            file = self._files[inode.number] = _File(inode.changed)
        file.blocks.setdefault(start // BLOCK_BYTES, []).append(piece)
        return piece

    def _make_room(self, room: int) -> int:
        if self._head + room > self._bytes_max:
            self._shed(self._bytes_max)
            self._head = 0
        at = self._head
        self._shed(at + room)
        self._head += room
        return at

    def _shed(self, end: int) -> None:
        """What the last round left between the head and there."""
        while self._ring and self._head <= self._ring[0].at < end:
            self.drop(self._ring.popleft())
