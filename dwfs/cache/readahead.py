"""What will be read of an open file next: the rest of a stream.

Rules: what is asked ahead lies behind the last read and within the file, and nothing is named twice while the stream
lasts. The window grows with it, so who stops has wasted no more than he has read. Pieces are longer than the kernel's
requests, for the daemon pays for each. Reads that lie far apart are foreseen by dwfs.cache.strides.
"""

from typing import Final, NamedTuple

from dwd.model.limits import READ_BYTES_MAX
from dwd.model.units import KIB, MIB, round_up

PIECE_BYTES: Final = READ_BYTES_MAX
STREAM_BYTES_LEAST: Final = 4 * MIB  # in a row: less may be the kernel's reading ahead of one read at random
WINDOW_BYTES_MAX: Final = 8 * MIB  # beyond the last read; twice as much measured no better
GAP_BYTES_MAX: Final = 64 * KIB  # between two reads of a stream: what is passed over costs less than a request


class Span(NamedTuple):
    """Bytes of a file."""

    start: int
    end: int

    @property
    def length(self) -> int:
        """How many."""
        return self.end - self.start


class Pattern:
    """The reads through one handle."""

    def __init__(self) -> None:
        self._end = 0  # of the last read
        self._streamed = 0  # bytes in a row
        self._next = 0  # nothing before it is to be asked for

    def follows(self, read: Span) -> bool:
        """Take note of a read; False: it ends the stream, and what was asked ahead will not be read."""
        goes_on = 0 <= read.start - self._end <= GAP_BYTES_MAX
        if goes_on:
            self._streamed += read.end - self._end
        else:
            self._streamed = self._next = 0
        self._end = read.end
        return goes_on

    def ahead(self, size: int, room: int) -> list[Span]:
        """What is to be asked for now of a file of this size, so many bytes at most."""
        if self._streamed < STREAM_BYTES_LEAST:
            return []
        first = max(self._next, round_up(self._end, PIECE_BYTES))
        end = min(self._end + min(self._streamed, WINDOW_BYTES_MAX), first + room)
        starts = range(first, min(end - PIECE_BYTES + 1, size), PIECE_BYTES)
        self._next = first + len(starts) * PIECE_BYTES
        return [Span(start, min(start + PIECE_BYTES, size)) for start in starts]
