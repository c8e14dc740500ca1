"""Deduplication of replicated segments, so that a copy of a large file does not cross the link again.

Segments are matched by digest, and the local data is verified against that digest when it is read. The index is a cache
on the leader. It covers the latest segments from before the node became leader and those received since. On a miss,
the segment is fetched.
"""

from typing import Final

import trio
from blake3 import blake3

from dwd.codec.buffer_pool import Buffer
from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import SegmentLost
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.model.units import KIB
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.time_slicing import TimeSlicer

_SEGMENT_BYTES_MIN: Final = 256 * KIB  # smaller segments hold arbitrary pieces of several files and rarely match
_KNOWN_MAX: Final = 100_000  # the oldest entries are evicted; 20 MiB of memory covers up to 800 GiB of files
_ROWS: Final = 256  # rows scanned per event loop turn


class DedupIndex:
    """An index of local segments by digest, shared by all replication sources."""

    def __init__(self, state: State, segments: Segments) -> None:
        self._state = state
        self._segments = segments
        self._by_digest: BoundedMap[bytes, SegmentId] = BoundedMap(_KNOWN_MAX)

    def note(self, segment: Segment) -> None:
        """Index a segment that is stored on the local bricks."""
        if segment.length >= _SEGMENT_BYTES_MIN:
            self._by_digest[segment.digest] = segment.id

    async def scan_segments(self) -> None:
        """Index the segments with the highest ids, as many as the index holds."""
        store, slicer, (start, end) = self._state.store, TimeSlicer(), keys.table(b"S")
        pages, rows = list[tuple[bytes, bytes]](), 0
        while rows < _KNOWN_MAX and (last := store.last(start, end)) is not None:
            pages.append((keys.segment(SegmentId(max(0, keys.number_of(last[0]) - _ROWS))), last[0] + b"\0"))
            end, rows = pages[-1][0], rows + len(list(store.range(*pages[-1])))
            await slicer.pause()
        for page in reversed(pages):
            for _, raw in store.range(*page):
                self.note(records.SEGMENT.decode(raw))
            await slicer.pause()

    async def read(self, remote: Segment) -> Buffer | None:
        """Return a remote segment's data from an identical local segment, or None if it must be fetched."""
        number = self._by_digest.get(remote.digest)
        local = None if number is None else self._state.find_segment(number)
        if local is None or local.length != remote.length:
            return None
        try:
            payload = await self._segments.read(local, 0, local.length)
        except SegmentLost:
            return None
        return payload if await trio.to_thread.run_sync(lambda: blake3(payload).digest()) == remote.digest else None
