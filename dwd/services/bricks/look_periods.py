"""How often a brick that is here is looked at: looks are half of what an idle cluster does (docs/PERFORMANCE.md).

Whoever uses a brick finds out by that whether it is gone; so looks matter least while nobody does.
"""

from typing import Final

_REST_S: Final = 10.0  # for so long no brick was used, came or went: then looks are
_RARER: Final = 4  # times rarer
_SLACK_S: Final = 0.5  # looks fall on beats, a second apart


class LookPeriods:
    """Of one set of bricks; times are seconds."""

    def __init__(self) -> None:
        self._is_stirred = True
        self._stirred_at = 0.0
        self._rests = False

    def stir(self) -> None:
        """A brick was used, came or went."""
        self._is_stirred = True

    def begin_round(self, now: float) -> None:
        """Before is_due() is asked of each."""
        if self._is_stirred:
            self._is_stirred, self._stirred_at = False, now
        self._rests = now - self._stirred_at >= _REST_S

    def is_due(self, unseen_s: float, *, is_near: bool) -> bool:
        """Each second, or each third at another node, where a question costs both some work; at rest less often."""
        period_s = (1 if is_near else 3) * (_RARER if self._rests else 1)
        return period_s == 1 or unseen_s >= period_s - _SLACK_S
