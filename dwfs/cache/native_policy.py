"""Policy for native reads: which files get them, and when a file or a brick is better left to the daemon."""

import math
from collections.abc import Mapping
from statistics import median_low
from typing import Final, NamedTuple

import attrs

from dwd.model.limits import MAP_BYTES_MAX
from dwd.model.units import KIB, MIB
from dwfs.cache import block_policy

WINDOW_BYTES: Final = MAP_BYTES_MAX  # as in dwd/system/native/grants.h
FILE_BYTES_MIN: Final = MIB
STREAM_BYTES_MIN: Final = 128 * KIB  # a read of this length is taken to be a part of a stream
_READS_MIN: Final = 3  # before a map is requested, which costs as much as several small reads
_WRITTEN_READS_MIN: Final = 64  # since the last change of a file that is open for writing
_HUGE_BYTES: Final = 256 * WINDOW_BYTES  # the random reads of a larger file seldom return to a window
_SAMPLE_READS: Final = 32
_SLOW_READ_S: Final = 0.004
_SLOW_BYTES_PER_S: Final = 128 * MIB
_SLOW_LANE_S: Final = 0.1
_SLOW_LANE_FACTOR: Final = 10
_CONGESTION_S: Final = (1.0, 10.0)  # late reads count as congestion if they are at least and at most this far apart
_LATE_FRACTION: Final = 0.1
_PAUSE_S: Final = (30.0, 480.0)  # the pause doubles while congestion recurs


class Usage(NamedTuple):
    """The native reads of one handle."""

    reads: int = 0
    bytes: int = 0
    regular_reads: int = 0  # sequential or strided
    peak_bytes: int = 0  # in progress at once
    seconds: float = 0.0

    def plus(self, other: "Usage") -> "Usage":
        """Return the usage over both periods."""
        return Usage(
            self.reads + other.reads,
            self.bytes + other.bytes,
            self.regular_reads + other.regular_reads,
            max(self.peak_bytes, other.peak_bytes),
            self.seconds + other.seconds,
        )

    @property
    def is_sample(self) -> bool:
        """Whether there are enough reads to judge by."""
        return self.reads >= _SAMPLE_READS

    @property
    def needs_read_ahead(self) -> bool:
        """Whether a program waits for slow reads that could be predicted but are not read ahead."""
        is_slow = self.seconds > self.reads * _SLOW_READ_S + self.bytes / _SLOW_BYTES_PER_S
        return is_slow and 2 * self.regular_reads > self.reads and self.peak_bytes <= MIB


def is_worth_mapping(size: int, length: int, file_reads: int, window_reads: int, *, is_written: bool) -> bool:
    """Return whether a read justifies a map, given those so far of this version of the file and of its window."""
    if is_written and file_reads < (_READS_MIN**2 if length >= STREAM_BYTES_MIN else _WRITTEN_READS_MIN):
        return False
    if length >= STREAM_BYTES_MIN:
        return True
    return size > block_policy.FILE_BYTES_MAX and (window_reads if size > _HUGE_BYTES else file_reads) >= _READS_MIN


def slow_lanes(latencies: Mapping[int, float]) -> list[int]:
    """Return the lanes that are far slower than most. The daemon measures such a brick, and reads around it."""
    limit_s = max(_SLOW_LANE_S, _SLOW_LANE_FACTOR * median_low(latencies.values() or (0,)))
    return [lane for lane, seconds in latencies.items() if seconds > limit_s]


@attrs.define
class Congestion:
    """Decides when a process stops using maps, because its link or all disks are too slow.

    The daemon repeats each late read, which would double the load on whatever delayed it.
    """

    paused_until: float = -math.inf
    _pause_s: float = 0.0
    _first_late_at: float = -math.inf
    _late: int = 0  # reads since then
    _timely: int = 0

    def record_timely(self, reads: int) -> None:
        """Count reads that native threads have answered."""
        self._timely += reads

    def record_late(self, now: float) -> None:
        """Count a read that has been given to the daemon because it was slow."""
        if now < self.paused_until:
            return
        if now > self._first_late_at + _CONGESTION_S[1]:
            self._first_late_at, self._late, self._timely = now, 0, 0
        self._late += 1
        if now >= self._first_late_at + _CONGESTION_S[0] and self._late >= _LATE_FRACTION * (self._late + self._timely):
            has_recurred = now < self.paused_until + self._pause_s
            self._pause_s = min(2 * self._pause_s, _PAUSE_S[1]) if has_recurred else _PAUSE_S[0]
            self.paused_until = now + self._pause_s
