"""Token bucket rate limiter. It is pure: the caller supplies the time."""

from typing import Final

_BURST_S: Final = 0.1  # burst allowed after an idle period, in seconds at the full rate


class Throttle:
    """Rate limiter for one direction of one link."""

    def __init__(self) -> None:
        self._free_at = 0.0  # time at which all reservations so far are paid for

    def take(self, count: int, rate: int, now: float) -> float:
        """Reserve `count` bytes at `rate` bytes per second (0: unlimited) and return the seconds to wait."""
        if not rate:
            return 0.0
        self._free_at = max(self._free_at, now - _BURST_S) + count / rate
        return max(0.0, self._free_at - now)
