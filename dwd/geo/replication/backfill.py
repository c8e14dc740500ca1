"""Backfill of missing file data from remote regions, run on the leader (ADR 31).

Most missing ranges disappear when the later command that overwrote them arrives. The rest are requested as of this
region's replication position, and an extent that changes meanwhile keeps its new content. Every data region is asked.
Unavailable data is retried with exponential backoff, unless writes may be waiting for it.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from dwd.geo.replication.feed_client import SourceRegion
from dwd.geo.replication.missing_data import hold_up_word
from dwd.model.errors import DwError, SegmentLost
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.segment import NOWHERE, Extent
from dwd.runtime.aligned_ticks import next_beat
from dwd.statemachine.geo import missing_data
from dwd.statemachine.namespace.policies import effective
from dwd.statemachine.schema.commands import FileData, Relocate, Relocation
from dwd.wire.region_messages import FetchFiles

_LOOK_S: Final = 1.0
_REST_S_MAX: Final = 60.0
_ROWS: Final = 256  # files, or extents of one file, scanned per event loop turn


class Backfiller:
    """The backfill task for one source region."""

    def __init__(self, way: SourceRegion) -> None:
        self._way = way
        self._state = way.metadata.state

    async def run(self) -> None:
        """Fetch missing data periodically, until cancelled."""
        way, rest_s, due = self._way, _LOOK_S, 0.0
        while True:
            await next_beat(_LOOK_S)
            if not missing_data.files_after(self._state, InodeNumber(0), 1):
                rest_s, due = _LOOK_S, 0.0
            elif way.progress.problem or way.progress.lacking[0] > _ROWS:
                continue  # the backlog goes first
            elif trio.current_time() >= due or await hold_up_word(self._state, way.region, way.progress.lost_there):
                with suppress(DwError):  # health checks keep reporting the files
                    await self.mend()
                rest_s, due = min(2 * rest_s, _REST_S_MAX), trio.current_time() + rest_s

    async def mend(self) -> set[InodeNumber]:
        """Request all missing data once, and return the files whose data the source has but cannot read.

        Raises DwError.
        """
        unreadable: set[InodeNumber] = set()
        after, lost_there = InodeNumber(0), self._way.progress.lost_there
        for number in [one for one in lost_there if not missing_data.has_missing(self._state, one)]:
            del lost_there[number]
        while files := missing_data.files_after(self._state, after, _ROWS):
            for number, _ in files:
                changed = missing_data.changed(self._state, number)
                try:
                    if await self._mend(number):
                        lost_there[number] = changed
                except SegmentLost:  # continue with the other files
                    unreadable.add(number)
            after = files[-1][0]
            await trio.lowlevel.checkpoint()
        return unreadable

    async def _mend(self, number: InodeNumber) -> bool:
        """Backfill one file, and return whether everything still missing is also missing in the source region."""
        start, is_lost = 0, True
        while (source := missing_data.source(self._state, number, self._way.region)) is not None:
            page = list(self._state.extents(number, start, FILE_BYTES_MAX, _ROWS))
            if not page:
                return is_lost
            moves, start = _wanted(number, page)
            if moves:
                is_lost &= await self._fetch(moves, *source)
            await trio.lowlevel.checkpoint()
        return False

    async def _fetch(self, moves: Sequence[Relocation], moment: LogIndex, origin: missing_data.Origin | None) -> bool:
        """Fetch and store these ranges, and return whether the remainder is also missing in the source region."""
        way, number, length = self._way, moves[0].number, moves[-1].at + moves[-1].length
        files = (FileData(number, tuple((one.offset, one.length, one.at) for one in moves)),)
        payload, reply = await way.fetch(length, FetchFiles(files, length, moment=moment, origin=origin))
        if reply.lacking is None:
            return False  # an older node sends current data or zeros
        came = tuple(part for one in moves for part in _given(one, reply.lacking))
        if came and self._state.find_inode(number) is not None:
            segment = await way.keep(length, effective(self._state, number, way.segments.protection), payload)
            await way.metadata.perform(Relocate(segment, came), partial(way.segments.in_flight.discard, segment.id))
        return reply.is_lost


def _given(move: Relocation, lacking: Sequence[missing_data.ByteSpan]) -> Iterator[Relocation]:
    """Yield the parts of a range that were received."""
    for offset, length, at in missing_data.parted([(move.offset, move.length, move.at)], sorted(lacking)):
        if at != NOWHERE:
            yield replace(move, offset=offset, length=length, at=at)


def _wanted(number: InodeNumber, page: Sequence[tuple[int, Extent]]) -> tuple[list[Relocation], int]:
    """Return as many missing extents as fit in one segment, and the offset at which to continue."""
    moves: list[Relocation] = []
    at = 0
    for offset, extent in page:
        if not extent.missing:
            continue
        if at + extent.length > SEGMENT_BYTES_MAX:
            return moves, offset
        moves.append(Relocation(number, offset, extent.length, extent.changed, at))
        at += extent.length
    return moves, page[-1][0] + 1
