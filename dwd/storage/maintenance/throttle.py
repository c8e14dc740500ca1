"""Throttling of background work: the operator's limits on its sum, and its share beside this node's file I/O.

The share applies to the work that passes through this process, such as conversion. While files are being read or
written, that work gets a small part of the foreground rate, unless a deadline would be missed. Repair and the scrub
follow the load of each disk instead (`dwd.storage.maintenance.brick_throttle`).

Budget is charged before the work is done, so a burst is at most one segment per worker. The processes of a node's
groups each get an equal part of the node's limits.
"""

from collections.abc import Callable
from typing import Final

import attrs
import trio

from dwd.codec.budget import Budget
from dwd.model.units import DAY_S, MIB

_DETECT_S: Final = 0.05  # interval for detecting foreground activity
_SAMPLE_S: Final = 0.25  # interval for measuring the foreground rate while it is active
_STALE_S: Final = 2.0  # after a background pause this long, the foreground rate is unknown
_POLL_S: Final = 0.06  # observation time before resuming work; must exceed _DETECT_S
_BUSY_BYTES_PER_S: Final = 4 * MIB  # below this rate the foreground counts as idle
_BUSY_SHARE: Final = 0.125  # background share of the rate of a busy foreground
_BUSY_LIMIT_MIN_BYTES_PER_S: Final = 8 * MIB  # lower limit, or a busy volume would never heal
_BUSY_LIMIT_MAX_BYTES_PER_S: Final = (
    40 * MIB
)  # upper limit: cached foreground reads are fast, and background work costs CPU
_BUSY_S: Final = 1.0  # quiet time before the foreground counts as idle, since it pauses between files


@attrs.frozen
class ThrottleStatus:
    """The budget spent so far and the current rate limit (None if unlimited)."""

    bytes_spent: int
    operations_spent: int
    bytes_per_s: float | None
    foreground_bytes_per_s: float


class BackgroundThrottle:
    """The shared background budget. `foreground` returns the cumulative bytes of file reads and writes."""

    def __init__(
        self,
        budget: Budget,
        foreground: Callable[[], int],
        *,
        sharers: Callable[[], int],
    ) -> None:
        self.budget = budget
        self.least_bytes_per_s = 0.0  # minimum rate required by a deadline
        self.sharers: Final = sharers  # the processes among which the limits are divided
        self._foreground = foreground
        self._excluded_bytes = 0
        self._checked_at = float("-inf")
        self._checked_bytes = 0
        self._sampled_at = float("-inf")
        self._sampled_bytes = 0
        self._speed = 0.0
        self._idle_from = float("-inf")
        self._free_at = self._part_free_at = float("-inf")
        self._bytes = self._operations = 0

    @property
    def deadline_s(self) -> float:
        """The time within which degraded data should be repaired."""
        return self.budget.deadline_s or DAY_S

    def excuse(self, length: int) -> None:
        """Exclude bytes of background work from the foreground counter."""
        self._excluded_bytes += length

    async def spend(self, length: int, operations: int, *, yields: bool = True, parts: float = 1.0) -> None:
        """Wait until the budget allows `length` bytes of I/O in `operations` operations.

        Unless the work `yields` to file I/O, only the operator's limits apply. Work that gets only one of several
        `parts` of them waits for its part first, so that other work can use the rest.
        """
        if parts > 1 and (cost := self._cost_s(length, operations, self._ceiling)):
            start = max(trio.current_time(), self._part_free_at)
            self._part_free_at = start + cost * parts
            await trio.sleep_until(start)
        if yields and trio.current_time() - self._checked_at > _STALE_S:
            await self._restart_sampling()
        now = trio.current_time()
        self._sample(now)
        cost = self._cost_s(length, operations, self._rate(now) if yields else self._ceiling)
        start = max(now, self._free_at) if yields or cost else now
        self._free_at = max(self._free_at, start + cost)
        self._bytes += length
        self._operations += operations
        await trio.sleep_until(start)

    def _cost_s(self, length: int, operations: int, bytes_per_s: float | None) -> float:
        limit = self.budget.operations_per_s
        return max(
            0.0 if bytes_per_s is None else length / bytes_per_s,
            0.0 if limit is None else operations * self.sharers() / limit,
        )

    async def _restart_sampling(self) -> None:
        """Discard stale samples and observe the foreground briefly."""
        self._idle_from = self._sampled_at = float("-inf")
        self._checked_at, self._checked_bytes = trio.current_time(), self._foreground_bytes()
        self._sampled_bytes = self._checked_bytes
        await trio.sleep(_POLL_S)

    def _foreground_bytes(self) -> int:
        return self._foreground() - self._excluded_bytes

    def _sample(self, now: float) -> None:
        """Sample the foreground: a short interval detects a new stream at once, a longer one measures its rate."""
        seconds, counted = now - self._checked_at, self._foreground_bytes()
        if seconds >= _DETECT_S:
            speed = max(0, counted - self._checked_bytes) / seconds
            self._checked_at, self._checked_bytes = now, counted
            if speed >= _BUSY_BYTES_PER_S:
                if now >= self._idle_from:
                    self._speed, self._sampled_at, self._sampled_bytes = speed, now, counted
                self._idle_from = now + _BUSY_S
        if now - self._sampled_at >= _SAMPLE_S:
            self._speed = max(0, counted - self._sampled_bytes) / (now - self._sampled_at)
            self._sampled_at, self._sampled_bytes = now, counted

    @property
    def _ceiling(self) -> float | None:
        return self.budget.bytes_per_s and self.budget.bytes_per_s / self.sharers()

    def _rate(self, now: float) -> float | None:
        """Return the rate limit in bytes per second, or None if unlimited."""
        ceiling = self._ceiling
        if now >= self._idle_from:
            return ceiling
        share = min(_BUSY_LIMIT_MAX_BYTES_PER_S, max(_BUSY_LIMIT_MIN_BYTES_PER_S, _BUSY_SHARE * self._speed))
        yielding = max(share, self.least_bytes_per_s)
        return yielding if ceiling is None else min(ceiling, yielding)

    def status(self) -> ThrottleStatus:
        """Return the current throttling status."""
        return ThrottleStatus(self._bytes, self._operations, self._rate(trio.current_time()), self._speed)
