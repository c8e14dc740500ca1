"""Work that only wins room back gives way to programs that wait for syncs: each of theirs waits behind a piece of it.

Rules: not for ever: what has given way for _GIVEN_S_MAX goes on at its own speed until it has nothing left to do. So
a burst of transactions has the node to itself, and under a load that lasts this work is so much later, and no slower.
"""

from typing import Final

import trio

_RECENT_S: Final = 0.1  # a program that syncs more rarely loses little
_GIVEN_S_MAX: Final = 20.0


class Haste:
    """Whether programs wait for syncs these moments."""

    def __init__(self) -> None:
        self._until = float("-inf")

    def note(self) -> None:
        """One does."""
        self._until = trio.current_time() + _RECENT_S

    @property
    def lasts(self) -> bool:
        """Whether one has just now."""
        return trio.current_time() < self._until


class Courtesy:
    """Of one kind of work."""

    def __init__(self, haste: Haste) -> None:
        self._haste = haste
        self._given_s = 0.0

    def gives_way(self, seconds: float) -> bool:
        """Whether to do nothing for so long."""
        if self._given_s >= _GIVEN_S_MAX or not self._haste.lasts:
            return False
        self._given_s += seconds
        return True

    def caught_up(self) -> None:
        """Nothing is left to do."""
        self._given_s = 0.0
