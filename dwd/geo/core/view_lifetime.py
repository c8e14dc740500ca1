"""When a full resync exchanges the source's read view for a new one (ADR 80). Times are in seconds.

A view keeps the source from truncating its store's log and from freeing deleted data. Starting again costs a pass over
what has been copied, so a view lasts several times as long as that pass has taken, and always covers new ground.
"""

import math
from typing import Final

import attrs

from dwd.statemachine.geo.resync_messages import ResyncPosition

VIEW_S: Final = 600.0
_REPEAT_FACTOR: Final = 4


@attrs.define
class ViewLifetime:
    """The lifetime of one view, given when it was opened and how far earlier ones had come."""

    _opened_at: float
    _frontier: ResyncPosition
    _ends_at: float = attrs.field(default=math.inf, init=False)

    def is_over(self, frontier: ResyncPosition, now: float) -> bool:
        """Return whether to start again, given the recorded progress."""
        if frontier <= self._frontier:
            return False
        self._frontier = frontier
        self._ends_at = min(self._ends_at, now + max(VIEW_S, _REPEAT_FACTOR * (now - self._opened_at)))
        return now >= self._ends_at
