"""Fetch bytes that are missing here after all, on the node that leads (ADR 31).

Rules: most go by themselves, with the later command that replaced them. The rest is asked for as of the moment that
this region has; an extent that changed meanwhile keeps what it has. What cannot be had is asked for ever more rarely.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from dwd.model.errors import DwError, SegmentLost
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.segment import Extent
from dwd.namespace import missing
from dwd.namespace.commands import FileData, Relocate, Relocation
from dwd.namespace.policies import effective
from dwd.services.regions.region_pulling import Way
from dwd.services.timing.beats import next_beat
from dwd.wire.region_messages import FetchFiles

_LOOK_S: Final = 1.0
_REST_S_MAX: Final = 60.0
_ROWS: Final = 256  # files, or extents of one, looked at in one turn of the loop


class RegionMender:
    """What one other region may have."""

    def __init__(self, way: Way) -> None:
        self._way = way
        self._state = way.metadata.state

    async def run(self) -> None:
        """Until cancelled."""
        rest_s = _LOOK_S
        while True:
            await next_beat(_LOOK_S)
            if not missing.files_after(self._state, InodeNumber(0), 1):
                rest_s = _LOOK_S
            elif not (self._way.progress.problem or self._way.progress.lacking[0] > _ROWS):  # the backlog goes first
                with suppress(DwError):  # health tells of the files as long as it takes
                    await self.mend()
                await trio.sleep(rest_s)
                rest_s = min(2 * rest_s, _REST_S_MAX)

    async def mend(self) -> None:
        """Ask for all of them once. Raises DwError."""
        after = InodeNumber(0)
        while files := missing.files_after(self._state, after, _ROWS):
            for number, _ in files:
                with suppress(SegmentLost):  # what it cannot read of one file keeps no other from coming
                    await self._mend(number)
            after = files[-1][0]
            await trio.lowlevel.checkpoint()

    async def _mend(self, number: InodeNumber) -> None:
        start = 0
        while True:
            region, moment = missing.source(self._state, number)
            page = list(self._state.extents(number, start, FILE_BYTES_MAX, _ROWS)) if region == self._way.region else []
            if not page:
                return
            moves, start = _wanted(number, page)
            if moves:
                await self._fetch(moves, moment)
            await trio.lowlevel.checkpoint()

    async def _fetch(self, moves: Sequence[Relocation], moment: LogIndex) -> None:
        way, number, length = self._way, moves[0].number, moves[-1].at + moves[-1].length
        ranges = tuple((one.offset, one.length, one.at) for one in moves)
        payload, lacking = await way.fetch(length, FetchFiles((FileData(number, ranges),), length, moment=moment))
        if lacking is None:
            return  # an older node gives what stands there now, or zeros
        came = tuple(one for one in moves if all(at + n <= one.at or one.at + one.length <= at for at, n in lacking))
        if came and self._state.find_inode(number) is not None:
            segment = await way.keep(length, effective(self._state, number, way.segments.protection), payload)
            await way.metadata.perform(Relocate(segment, came), partial(way.segments.in_flight.discard, segment.id))


def _wanted(number: InodeNumber, page: Sequence[tuple[int, Extent]]) -> tuple[list[Relocation], int]:
    """As many of the missing ones as a segment takes, and the offset at which to go on."""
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
