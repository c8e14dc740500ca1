"""Segments that another region names, and whose bytes are here already: a copy of a large file does not cross the link.

Rules: a segment is known by its digest, and what is read in its place is held against that. This is a cache of the
node that leads: of what the volume had when it began to, and of what has come since. What it lacks is fetched.
"""

from collections import OrderedDict
from typing import Final

import trio
from blake3 import blake3

from dwd.codec.memory import Buffer
from dwd.model.errors import SegmentLost
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.model.units import KIB
from dwd.namespace import keys, records
from dwd.namespace.state import State
from dwd.services.segments.segments import Segments
from dwd.services.timing.leisure import Leisure

_BYTES_LEAST: Final = 256 * KIB  # smaller ones hold pieces of several files, as they happened to be written
_KNOWN_MAX: Final = 100_000  # drop the oldest: 20 MiB, for up to 800 GiB of files
_ROWS: Final = 256  # looked at in one turn of the loop


class KnownBytes:
    """Of all regions that are followed."""

    def __init__(self, state: State, segments: Segments) -> None:
        self._state = state
        self._segments = segments
        self._by_digest: OrderedDict[bytes, SegmentId] = OrderedDict()

    def note(self, segment: Segment) -> None:
        """It is on our bricks."""
        if segment.length >= _BYTES_LEAST:
            self._by_digest[segment.digest] = segment.id
            self._by_digest.move_to_end(segment.digest)
            if len(self._by_digest) > _KNOWN_MAX:
                self._by_digest.popitem(last=False)

    async def look_through(self) -> None:
        """Note all that the volume has."""
        leisure, first = Leisure(), SegmentId(0)
        while rows := list(self._state.store.range(keys.segment(first), keys.table(b"S")[1], _ROWS)):
            for _, raw in rows:
                self.note(records.SEGMENT.decode(raw))
            first = SegmentId(keys.number_of(rows[-1][0]) + 1)
            await leisure.rest()

    async def read(self, theirs: Segment) -> Buffer | None:
        """The bytes of another region's segment; None: they have to be fetched."""
        number = self._by_digest.get(theirs.digest)
        ours = None if number is None else self._state.find_segment(number)
        if ours is None or ours.length != theirs.length:
            return None
        try:
            payload = await self._segments.read(ours, 0, ours.length)
        except SegmentLost:
            return None
        return payload if await trio.to_thread.run_sync(lambda: blake3(payload).digest()) == theirs.digest else None
