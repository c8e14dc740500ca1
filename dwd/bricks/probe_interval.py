"""Probe intervals for online bricks.

Probes account for half of the work of an idle cluster. Using a brick also reveals whether it has failed, so probes
matter least, and are made less often, while no brick is in use.
"""

from typing import Final

_REST_S: Final = 10.0  # idle after this long without brick I/O or changes to the set
_RARER: Final = 4  # factor by which the interval grows when idle
_SLACK_S: Final = 0.5  # tolerance, because probes run on one-second ticks


class ProbeIntervals:
    """The probe schedule of one brick set. Times are in seconds."""

    def __init__(self) -> None:
        self._is_stirred = True
        self._stirred_at = 0.0
        self._rests = False

    def stir(self) -> None:
        """Record activity: a brick was used, came online or went offline."""
        self._is_stirred = True

    def begin_round(self, now: float) -> None:
        """Start a probe round. Call this before `is_due`."""
        if self._is_stirred:
            self._is_stirred, self._stirred_at = False, now
        self._rests = now - self._stirred_at >= _REST_S

    def is_due(self, unseen_s: float, *, is_near: bool) -> bool:
        """Return whether a probe is due: every second, or every third for a remote brick; less often if idle."""
        period_s = (1 if is_near else 3) * (_RARER if self._rests else 1)
        return period_s == 1 or unseen_s >= period_s - _SLACK_S
