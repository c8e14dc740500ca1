"""What will be read of an open file next: records at a constant distance, forwards or backwards.

Rules: a record is one request of the kernel, and none is named twice while the stride lasts. Half as many are named
ahead as steps were seen, so who stops has wasted no more than half as many as he has read. What follows closely
forwards is a stream (dwfs.cache.readahead). The kernel asks for whole pages: where the distance is no multiple of one,
steps and lengths waver by a page, and a record is named with as much around it as that may come to.
"""

from typing import Final

from dwd.model.units import KIB, MIB, round_up
from dwfs.cache.blocks import BLOCK_BYTES, SMALL_BYTES_MAX
from dwfs.cache.readahead import GAP_BYTES_MAX, WINDOW_BYTES_MAX, Span

PAGE_BYTES: Final = 4 * KIB
STEPS_LEAST: Final = 3  # alike: two happen by chance
RECORDS_MAX: Final = 8  # beyond the last read
# Near records share a shard, which the daemon fetches whole at the second: each that comes before that costs a thread.
_STEP_BYTES_FOR_EACH: Final = 128 * KIB
RECORD_BYTES_MAX: Final = 1 * MIB  # the kernel asks for no more at a time


class Stride:
    """The reads through one handle."""

    def __init__(self) -> None:
        self.reads = 0  # so far; records are numbered by the read that will want them
        self._first = self._last = Span(0, 0)  # of the stride
        self._step = 0  # its first
        self._steps = 0
        self._wavers = False
        self._named = 0  # the last record that was

    def follows(self, read: Span) -> bool:
        """Take note of a read; False: it ends the stride, and what was asked ahead will not be read."""
        last, self._last = self._last, read
        self.reads += 1
        step = read.start - last.start
        off = max(abs(step - self._step), abs(read.length - self._first.length))
        if self._steps and off <= PAGE_BYTES and _are_apart(last, read):
            self._steps += 1
            self._wavers |= off > 0
            return True
        off = abs(read.length - last.length)
        self._steps = int(self.reads > 1 and off <= PAGE_BYTES and _are_apart(last, read))
        self._first, self._step, self._wavers, self._named = last, step, off > 0, 0
        return False

    def ahead(self, size: int, room: int) -> dict[int, Span]:
        """The records that are to be asked for now of a file of this size, so many bytes at most."""
        if self._steps < STEPS_LEAST or self._last.length > RECORD_BYTES_MAX:
            return {}
        most = min(self._steps // 2, RECORDS_MAX, max(1, abs(self._step) // _STEP_BYTES_FOR_EACH))
        if self._named - self.reads > most // 2:
            return {}  # several at a time: the daemon is woken once for them
        records: dict[int, Span] = {}
        for number in range(max(self._named, self.reads) + 1, self.reads + most + 1):
            start, end = self._record(number - self.reads)
            record = Span(max(start, 0), min(end, size))
            if not 0 < record.length <= room or (number - self.reads) * (end - start) > WINDOW_BYTES_MAX:
                break
            records[number] = record
            room -= record.length
            self._named = number
        return records

    def _record(self, steps: int) -> Span:
        """So many steps on. The mean step is off by less than a page over all steps seen, so by half a page there."""
        moved = (self._last.start - self._first.start) * steps // self._steps
        margin, unit = (PAGE_BYTES // 2, PAGE_BYTES) if self._wavers else (0, 1)
        if self._last.length - 2 * margin <= SMALL_BYTES_MAX:  # such a read fetches its block
            unit = BLOCK_BYTES
        start, end = self._last.start + moved - margin, self._last.end + moved + margin
        return Span(start - start % unit, round_up(end, unit))


def _are_apart(last: Span, read: Span) -> bool:
    return read.start - last.end > GAP_BYTES_MAX or read.end <= last.start
