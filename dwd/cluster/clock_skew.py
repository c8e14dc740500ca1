"""Detection of clock skew between this node and the leader. It only warns: skew affects only timestamps.

Every command carries the leader's time. A command delayed in transit looks like skew, so the threshold is far above any
expected delay. A node that is starting or joining applies commands of any age, and reports nothing.
"""

from collections.abc import Callable
from typing import Final

from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome

_SKEW_NS_MAX: Final = 60 * NS_PER_S


class ClockSkewMonitor:
    """An observer of applied commands that compares their timestamps with the local clock."""

    def __init__(self, clock: WallClock, has_started: Callable[[], bool] = lambda: True) -> None:
        self._has_started = has_started
        self._clock = clock
        self._skew_ns = 0  # nanoseconds by which the last command was ahead of the local clock

    def applied(self, command: Command, _: Outcome) -> None:
        """Compare the command's timestamp with the local clock."""
        self._skew_ns = command.time - self._clock.now_ns()

    def problems(self) -> tuple[str, ...]:
        """Return a warning if the skew exceeds the threshold."""
        if abs(self._skew_ns) <= _SKEW_NS_MAX or not self._has_started():
            return ()
        direction = "behind" if self._skew_ns > 0 else "ahead of"
        skew_s = abs(self._skew_ns) // NS_PER_S
        message = f"this machine's clock is {skew_s} s {direction} the leader's: synchronize both with NTP"
        return (f"{message}; no data is at risk, but files get wrong timestamps",)
