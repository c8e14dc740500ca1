"""The pipelined reads of downloads and copies: by maps where possible (ADR 77), and else from the daemon."""

from collections import deque
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.inode import Inode
from dwd.model.units import MIB
from dwfs.cache.native_policy import WINDOW_BYTES
from dwfs.client.client import Client
from dwfs.client.mapped_ranges import MappedRanges, RangeMap
from dwfs.engine.file_maps import FileMaps, MappedFile
from dwfs.gateway.core.read_budget import ReadBudget

_MAPPED_BYTES_MIN: Final = MIB  # a shorter range does not repay the round trip for its map


@attrs.define(eq=False)
class _Piece:
    span: range
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    done: trio.Event = attrs.Factory(trio.Event)
    result: memoryview | DwError = attrs.field(init=False)  # once it is done

    async def data(self) -> memoryview:
        await self.done.wait()
        if isinstance(self.result, DwError):
            raise self.result
        return self.result


@attrs.frozen
class RangeReader:
    """The reader of one session, whose nursery runs the reads. `ranges` may belong to another session."""

    client: Client
    ranges: MappedRanges
    budget: ReadBudget
    nursery: trio.Nursery

    def read(self, inode: Inode, span: range) -> AsyncGenerator[tuple[range, memoryview], None]:
        """Yield the pieces of a range. If the file changes, they may be short or newer. Raises as `Client.read`."""
        return (self._read_short if len(span) < _MAPPED_BYTES_MIN else self._read_long)(inode, span)

    async def _read_short(self, inode: Inode, unread: range) -> AsyncGenerator[tuple[range, memoryview], None]:
        while span := self.budget.take(unread, 0):
            unread = unread[len(span) :]
            try:
                yield span, await self.client.read(inode.number, span.start, len(span))
            finally:
                self.budget.release(span)

    async def _read_long(self, inode: Inode, unread: range) -> AsyncGenerator[tuple[range, memoryview], None]:
        maps = FileMaps(partial(self._map, unread), lambda *_: None, trio.current_time, self.nursery)
        file, pieces = maps.file(inode, 0), deque[_Piece]()
        try:
            while unread or pieces:
                while span := self.budget.take(unread, len(pieces)):
                    unread = unread[len(span) :]
                    if not span.start % WINDOW_BYTES:
                        maps.expire()
                    pieces.append(_Piece(span))
                    self.nursery.start_soon(self._fill, pieces[-1], maps, file)
                yield pieces[0].span, await pieces[0].data()
                self.budget.release(pieces.popleft().span)
        finally:
            for piece in pieces:
                piece.scope.cancel()
                self.budget.release(piece.span)

    async def _map(self, wanted: range, inode: Inode, offset: int, length: int) -> RangeMap | None:
        start, stop = max(offset, wanted.start), min(offset + length, wanted.stop)
        return await self.ranges.map(inode, start, stop - start, self.client)

    async def _fill(self, piece: _Piece, maps: FileMaps, file: MappedFile) -> None:
        offset, length = piece.span.start, len(piece.span)
        with piece.scope:
            try:
                data = await maps.read(self.ranges, file, offset, length)
                piece.result = await self.client.read(file.inode.number, offset, length) if data is None else data
            except DwError as failure:
                piece.result = failure
            piece.done.set()
