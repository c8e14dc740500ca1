"""Ask the daemon for what will be read next (dwfs.cache.readahead), and answer reads with it.

Rules: bytes are an answer only while the inode is trusted and of the revision at which they were asked for, and nothing
was forgotten since; who has dirty bytes of the file does not come here. A piece that failed is nobody's error: the read
asks for itself, and nothing more is asked ahead of that revision through that handle. A piece counts against the bound
until it is both answered and let go.
"""

from collections import deque
from functools import partial
from typing import Final

import attrs
import trio

from dwd.codec.memory import Buffer, joined
from dwd.model.ids import LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.units import MIB
from dwd.wire.messages import Read
from dwfs.cache.readahead import WINDOW_BYTES_MAX, Pattern, Span
from dwfs.calls import Call
from dwfs.client import Client
from dwfs.engine.inodes import Inodes
from dwfs.patience import Patience

HELD_BYTES_MAX: Final = 32 * MIB  # of the mount; beyond it reads ask for themselves
IDLE_S: Final = 1.0  # who has not read for so long leaves his pieces to those who do


@attrs.frozen(eq=False)
class _Piece:
    span: Span
    call: Call
    over: trio.Event = attrs.field(factory=trio.Event)  # several reads may wait for one call

    @property
    def is_whole(self) -> bool:
        return self.call.failure is None and len(self.call.payload) == self.span.length

    def within(self, read: Span) -> memoryview:
        return self.call.payload[max(0, read.start - self.span.start) : read.end - self.span.start]


@attrs.define(eq=False)
class _Reader:
    """One handle, at one revision of its file."""

    changed: LogIndex
    forgotten: int
    pattern: Pattern = attrs.field(factory=Pattern)
    pieces: deque[_Piece] = attrs.field(factory=deque)  # in the order of the file
    read_at: float = 0.0
    has_failed: bool = False


class ReadingAhead:
    """Of all handles of a mount. It has no task: reads ask, and the client delivers."""

    def __init__(self, client: Client, inodes: Inodes, patience: Patience) -> None:
        self._client = client
        self._inodes = inodes
        self._patience = patience
        self._readers: dict[int, _Reader] = {}
        self._holding: dict[_Reader, None] = {}  # those with pieces; first who has not read for longest
        self._unanswered: set[_Piece] = set()  # that were let go
        self._held_bytes = 0

    async def read(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer | None:
        """Bytes within a trusted file that has nothing dirty; None: they were not read ahead.

        Raises:
            Unreachable: they did not come within the bound.
            Interrupted: who waits for them has a signal.
        """
        reader, read = self._reader(fh, inode), Span(offset, offset + length)
        if not reader.pattern.follows(read) or reader.has_failed:
            self._let_go(reader, inode.size)
            return None
        pieces = [piece for piece in reader.pieces if piece.span.start < read.end and read.start < piece.span.end]
        self._let_go(reader, read.end)
        self._ask_ahead(reader, inode)
        if not pieces or read.start < pieces[0].span.start or pieces[-1].span.end < read.end:
            return None
        await self._wait_for(pieces)
        if not all(piece.is_whole for piece in pieces):
            reader.has_failed = True
            return None
        now = self._inodes.known(inode.number)
        return joined(piece.within(read) for piece in pieces) if now and self._is_current(reader, now) else None

    def drop(self, fh: int) -> None:
        """Nothing that was read ahead through a handle will be read."""
        reader = self._readers.pop(fh, None)
        if reader is not None:
            self._let_go(reader, FILE_BYTES_MAX)

    def _reader(self, fh: int, inode: Inode) -> _Reader:
        reader = self._readers.get(fh)
        if reader is None or not self._is_current(reader, inode):
            self.drop(fh)
            reader = self._readers[fh] = _Reader(inode.changed, self._inodes.forgotten)
        return reader

    def _is_current(self, reader: _Reader, inode: Inode) -> bool:
        return reader.changed == inode.changed and reader.forgotten == self._inodes.forgotten

    def _ask_ahead(self, reader: _Reader, inode: Inode) -> None:
        reader.read_at = now = trio.current_time()
        self._holding.pop(reader, None)
        while self._holding and (oldest := next(iter(self._holding))).read_at < now - IDLE_S and self._is_short:
            self._let_go(oldest, FILE_BYTES_MAX)
        for span in reader.pattern.ahead(inode.size, HELD_BYTES_MAX - self._held_bytes):
            piece = _Piece(span, self._client.ask(Read(inode.number, span.start, span.length)))
            self._held_bytes += span.length
            reader.pieces.append(piece)
            piece.call.when_over(partial(self._answered, piece))
        if reader.pieces:
            self._holding[reader] = None

    @property
    def _is_short(self) -> bool:
        return self._held_bytes + WINDOW_BYTES_MAX > HELD_BYTES_MAX

    def _answered(self, piece: _Piece, call: Call) -> None:
        call.heard = None  # or the two would keep each other, and the bytes, until the next collection
        piece.over.set()
        if piece in self._unanswered:
            self._unanswered.remove(piece)
            self._held_bytes -= piece.span.length

    def _let_go(self, reader: _Reader, end: int) -> None:
        """Of the pieces that end there or before."""
        while reader.pieces and reader.pieces[0].span.end <= end:
            piece = reader.pieces.popleft()
            if piece.call.is_over:
                self._held_bytes -= piece.span.length
            else:
                self._unanswered.add(piece)
        if not reader.pieces:
            self._holding.pop(reader, None)

    async def _wait_for(self, pieces: list[_Piece]) -> None:
        if all(piece.call.is_over for piece in pieces):
            return
        with self._patience.bounded("the daemon did not answer a read within the bound", Read.__name__):
            for piece in pieces:
                await piece.over.wait()
