"""Ticks that would do nothing pass together: whoever drives a node sleeps through them.

Rules: the node is told of ticks that are over before anything else comes in, for what comes begins waits anew. After
each thing that is done the nap is cut short, if a tick is no idle one any more. Times are those of one clock that never
goes back, in any unit.
"""


class Nap:
    """From one tick that may do something to the next."""

    def __init__(self, tick: float) -> None:
        """`tick`: how long one is."""
        self._tick = tick
        self._told = 0.0  # the node knows of all ticks up to this time
        self._ahead = 0  # ticks from then until the nap ends; 0: there is none

    @property
    def ends(self) -> float:
        """When to wake."""
        return self._told + self._ahead * self._tick

    @property
    def is_long(self) -> bool:
        """Whether more than one tick passes in it."""
        return self._ahead > 1

    def begin(self, now: float, idle: int) -> None:
        """So many ticks do nothing; the one behind them may."""
        self._told, self._ahead = now, idle + 1

    def passed(self, now: float) -> int:
        """How many ticks are over of which the node is to be told now. The last is left to end()."""
        passed = min(self._ahead - 1, int((now - self._told) / self._tick))
        if passed <= 0:
            return 0
        self._told += passed * self._tick
        self._ahead -= passed
        return passed

    def shorten(self, idle: int) -> bool:
        """Only so many of the next ticks do nothing now. Returns whether to wake sooner."""
        if self._ahead <= idle + 1:
            return False
        self._ahead = idle + 1
        return True

    def lengthen(self, now: float, idle: int) -> bool:
        """So many of the next ticks do nothing now: a leader was heard. Returns whether to wake later."""
        if now >= self.ends or self._ahead >= idle + 1:
            return False  # who is being woken would tell of ticks that are not over
        self._ahead = idle + 1
        return True

    def end(self) -> int:
        """The time has come: of how many ticks the node is to be told."""
        ahead, self._ahead = self._ahead, 0
        return ahead
