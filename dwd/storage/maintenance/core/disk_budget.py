"""The rate at which background work may use one disk, from the traffic that the disk reports (ADR 83).

Whatever the disk transfers beyond the background work is taken to be the load of clients. Background work gets about a
third of the highest rate that the disk has shown, and more while that load is light.

Clients that wait behind background work appear to have a light load. So any load slows that work for a few samples at
intervals, in which the clients can show their demand.
"""

import math
from typing import Final

import attrs

from dwd.model.units import MIB

_SHARE: Final = 0.32  # of the peak, however busy the clients are
_GROWTH: Final = 1.25  # the disk may be this much faster than it was seen to be
_HEADROOM: Final = 8.0  # multiple of their rate that is left to the clients, so that it can grow
_IDLE: Final = 0.01  # a load below this fraction of the peak is the file system's own
_RATE_MIN: Final = 2 * MIB
_BURST_S: Final = 1.0
_BURST_BYTES_MIN: Final = 8 * MIB  # one shard
_SMOOTHING: Final = 0.4  # weight of a new sample
_DECAY: Final = 0.999  # of the peak, with each sample
_PROBE_SAMPLES: Final = 60  # one interval in this many is unlimited, to measure the peak
_SLOWED_SAMPLES: Final = frozenset({3, 4, 5, 33, 34, 35})  # among those, the intervals that measure the demand
_UNFINISHED_BYTES_MAX: Final = 64 * MIB  # an operation that fails is never reported as transferred


@attrs.define
class DiskBudget:
    """A token bucket whose rate follows the samples. Times are in seconds."""

    sampled_at: float
    _traffic: int
    bytes_per_s: float = attrs.field(default=math.inf, init=False)
    load: float = attrs.field(default=0.0, init=False)  # of clients, in bytes per second
    _peak: float = attrs.field(default=0.0, init=False)
    _samples: int = attrs.field(default=0, init=False)
    _transferred: int = attrs.field(default=0, init=False)  # by background work since the last sample
    _unfinished: int = attrs.field(default=0, init=False)  # of background work; the disk may have transferred any part
    _unexplained: int = attrs.field(default=0, init=False)  # earlier traffic that such work may yet account for
    _debt: float = attrs.field(default=0.0, init=False)
    _repaid_at: float = attrs.field(default=0.0, init=False)

    def sample(self, now: float, traffic: int) -> None:
        """Adjust the rate to the total number of bytes that the disk has transferred."""
        self._repay(now)
        if (seconds := now - self.sampled_at) > 0 and traffic >= self._traffic:  # a restart resets the total
            rate = (traffic - self._traffic) / seconds
            self._peak = max(rate, _DECAY * self._peak)
            surplus = max(0, self._unexplained + traffic - self._traffic - self._transferred)
            self._unexplained = min(surplus, self._unfinished)
            self.load += _SMOOTHING * ((surplus - self._unexplained) / seconds - self.load)
            self._samples = (self._samples + 1) % _PROBE_SAMPLES
            spare = 0.0 if self._samples in _SLOWED_SAMPLES else _GROWTH * self._peak - _HEADROOM * self.load
            is_limited = self.load > _IDLE * self._peak and self._samples
            self.bytes_per_s = max(_RATE_MIN, _SHARE * self._peak, spare) if is_limited else math.inf
        self.sampled_at, self._traffic, self._transferred = now, traffic, 0

    def wait_s(self, now: float) -> float:
        """Return the time until more work may begin, at the present rate."""
        self._repay(now)
        return max(0.0, self._debt) / self.bytes_per_s

    def charge(self, now: float, length: int) -> None:
        """Count work that is about to begin. Work that did not wait leaves only a limited debt."""
        self._repay(now)
        self._debt = min(self._debt + length, self._burst + length)
        self._unfinished = min(self._unfinished + length, _UNFINISHED_BYTES_MAX)

    def note_transferred(self, length: int) -> None:
        """Count work that has ended, which is not the load of clients."""
        self._transferred += length
        self._unfinished = max(0, self._unfinished - length)

    @property
    def _burst(self) -> float:
        return max(_BURST_BYTES_MIN, _BURST_S * self.bytes_per_s)

    def _repay(self, now: float) -> None:
        if self.bytes_per_s == math.inf:
            self._debt = 0.0
        else:
            self._debt = max(-self._burst, self._debt - (now - self._repaid_at) * self.bytes_per_s)
        self._repaid_at = now
