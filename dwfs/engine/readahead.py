"""Read-ahead: prefetches the ranges predicted by dwfs.cache.readahead and dwfs.cache.strides.

Prefetched data is used only while the inode is trusted and has the revision at which the data was requested, and the
cache has not been invalidated since. Files with dirty data bypass this module.

A failed prefetch is not reported. The read sends its own request, and read-ahead stops for that handle and revision. A
piece counts against the memory limit until it is both answered and released.

A stream is not prefetched while another handle makes small reads, whose replies would queue behind its pieces.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeAlias

import attrs
import trio

from dwd.codec.buffer_pool import Buffer, joined
from dwd.model.ids import LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.units import MIB
from dwd.wire.messages import Read
from dwfs.cache.readahead import PIECE_BYTES, WINDOW_BYTES_MAX, SequentialDetector, Span
from dwfs.cache.strides import StrideDetector
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.waits import WaitRegistry
from dwfs.engine.demand_reads import DemandReads
from dwfs.engine.inodes import Inodes
from dwfs.engine.native_reads import NativeReads

HELD_BYTES_MAX: Final = 32 * MIB  # per mount; beyond this, nothing more is prefetched
IDLE_S: Final = 1.0  # a reader idle for this long gives up its pieces to active readers

Predicted: TypeAlias = Callable[[Span], Awaitable[Buffer | None]]


@attrs.frozen(eq=False)
class _Piece:
    span: Span
    call: Call
    over: trio.Event = attrs.field(factory=trio.Event)  # several reads may wait for one call

    @property
    def is_complete(self) -> bool:
        return self.call.failure is None and len(self.call.payload) == self.span.length

    def within(self, read: Span) -> memoryview:
        return self.call.payload[max(0, read.start - self.span.start) : read.end - self.span.start]


@attrs.define(eq=False)
class _Reader:
    """The read-ahead state of one handle at one file revision."""

    fh: int
    changed: LogIndex
    forgotten: int
    pattern: SequentialDetector = attrs.field(factory=SequentialDetector)
    pieces: deque[_Piece] = attrs.field(factory=deque)  # in file order
    stride: StrideDetector = attrs.field(factory=StrideDetector)
    records: dict[int, _Piece] = attrs.field(factory=dict)  # strided records, by number
    read_at: float = 0.0
    has_failed: bool = False


class ReadAhead:
    """The read-ahead of a mount. It has no task: reads send requests and the client delivers replies."""

    def __init__(
        self, client: Client, inodes: Inodes, waits: WaitRegistry, demand: DemandReads, native: NativeReads
    ) -> None:
        self._native = native
        self._demand = demand
        self._client = client
        self._inodes = inodes
        self._waits = waits
        self._readers: dict[int, _Reader] = {}
        self._holding: dict[_Reader, None] = {}  # readers with pieces, least recently active first
        self._outstanding: set[_Piece] = set()  # released but still outstanding
        self._held_bytes = 0

    async def read(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer | None:
        """Return a prefetched range of a trusted, clean file, or None if it was not prefetched.

        Raises:
            Unreachable: the data did not arrive before the timeout.
            Interrupted: the requesting process has a pending signal.
        """
        reader, read = self._reader(fh, inode), Span(offset, offset + length)
        record = self._in_stride(reader, inode, read)
        return await self._read_from_pieces(reader, inode, read, self._in_stream(reader, inode, read) or record)

    def predicted(self, fh: int, inode: Inode, read: Span) -> Predicted | None:
        """Record a small read. If it was prefetched, return a function that returns its block as `read` would."""
        reader = self._reader(fh, inode)
        pieces = self._in_stride(reader, inode, read)
        return (lambda block: self._read_from_pieces(reader, inode, block, pieces)) if pieces else None

    def drop(self, fh: int) -> None:
        """Discard everything prefetched for a handle."""
        reader = self._readers.pop(fh, None)
        if reader is not None:
            self._release_all(reader)

    def _in_stream(self, reader: _Reader, inode: Inode, read: Span) -> list[_Piece]:
        """Continue or end the sequential stream; return the pieces that overlap the read."""
        if not reader.pattern.follows(read) or reader.has_failed:
            self._release_until(reader, inode.size)
            return []
        pieces = [piece for piece in reader.pieces if piece.span.start < read.end and read.start < piece.span.end]
        self._release_until(reader, read.end)
        budget_bytes = self._prefetch_budget(reader)
        if not self._demand.compete_with(reader.fh):
            reader.pieces.extend(
                self._prefetch(inode, span) for span in reader.pattern.predict(inode.size, budget_bytes)
            )
        self._update_holders(reader)
        return pieces

    def _in_stride(self, reader: _Reader, inode: Inode, read: Span) -> list[_Piece]:
        """Continue or end the stride; return the record predicted for this read, which EOF may shorten."""
        follows = reader.stride.follows(read) and not reader.has_failed
        record = reader.records.pop(reader.stride.reads, None)
        if record is not None:
            self._release(record)
        if follows:
            for number, span in reader.stride.predict(inode.size, self._prefetch_budget(reader)).items():
                reader.records[number] = self._prefetch(inode, span)
        else:
            self._release_records(reader)
        self._update_holders(reader)
        return [] if record is None else [record]

    async def _read_from_pieces(self, reader: _Reader, inode: Inode, read: Span, pieces: list[_Piece]) -> Buffer | None:
        if not pieces or read.start < pieces[0].span.start or pieces[-1].span.end < read.end:
            return None
        await self._wait_for(pieces)
        if not all(piece.is_complete for piece in pieces):
            reader.has_failed = True
            return None
        current = self._inodes.known(inode.number)
        return joined(piece.within(read) for piece in pieces) if current and self._is_current(reader, current) else None

    def _reader(self, fh: int, inode: Inode) -> _Reader:
        reader = self._readers.get(fh)
        if reader is None or not self._is_current(reader, inode):
            self.drop(fh)
            reader = self._readers[fh] = _Reader(fh, inode.changed, self._inodes.forgotten)
        return reader

    def _is_current(self, reader: _Reader, inode: Inode) -> bool:
        return reader.changed == inode.changed and reader.forgotten == self._inodes.forgotten

    def _prefetch_budget(self, reader: _Reader) -> int:
        """Return how many bytes an active reader may prefetch. The caller must then call `_update_holders`."""
        reader.read_at = now = trio.current_time()
        self._holding.pop(reader, None)
        while self._holding and (oldest := next(iter(self._holding))).read_at < now - IDLE_S and self._is_low_on_memory:
            self._release_all(oldest)
        return HELD_BYTES_MAX - self._held_bytes

    def _prefetch(self, inode: Inode, span: Span) -> _Piece:
        piece = _Piece(span, self._native.request(inode, span.start, span.length))
        self._held_bytes += span.length
        piece.call.when_over(partial(self._on_reply, piece))
        return piece

    def _update_holders(self, reader: _Reader) -> None:
        if reader.pieces or reader.records:
            self._holding[reader] = None
        else:
            self._holding.pop(reader, None)

    @property
    def _is_low_on_memory(self) -> bool:
        return self._held_bytes + WINDOW_BYTES_MAX > HELD_BYTES_MAX

    def _on_reply(self, piece: _Piece, call: Call) -> None:
        call.on_complete = None  # break the reference cycle, which would keep the data until the next collection
        piece.over.set()
        if piece in self._outstanding:
            self._outstanding.remove(piece)
            self._held_bytes -= piece.span.length

    def _release_until(self, reader: _Reader, end: int) -> None:
        """Release the pieces that end at or before `end`."""
        while reader.pieces and reader.pieces[0].span.end <= end:
            self._release(reader.pieces.popleft())
        self._update_holders(reader)

    def _release_records(self, reader: _Reader) -> None:
        while reader.records:
            self._release(reader.records.popitem()[1])

    def _release_all(self, reader: _Reader) -> None:
        self._release_records(reader)
        self._release_until(reader, FILE_BYTES_MAX)

    def _release(self, piece: _Piece) -> None:
        if piece.call.is_over:
            self._held_bytes -= piece.span.length
        else:
            self._outstanding.add(piece)

    def _poll_for(self, piece: _Piece) -> bool:
        """Poll briefly for a small piece: parking takes longer than the daemon needs for cached data."""
        return (
            piece.call.table is not None and piece.span.length < PIECE_BYTES and self._client.poll_for_reply(piece.call)
        )

    async def _wait_for(self, pieces: list[_Piece]) -> None:
        if all(piece.call.is_over or self._poll_for(piece) for piece in pieces):
            return
        with self._waits.bounded("timed out waiting for the daemon to answer a read", Read.__name__):
            for piece in pieces:
                await piece.over.wait()
