"""Answers that hold until the mount is told otherwise, on a node that is alone (ADR 33).

Beside another mount the kernel asks for the same attributes at every step of every call. While no command is applied
the daemon would say the same each time; so it says once that an answer lasts, and says Stirred before anybody hears of
the next command. What is sent on a unix socket is at its other end at once: a mount that has nothing to read knows that
nothing has changed.
"""

from collections.abc import Callable
from typing import TypeAlias

from dwd.wire.messages import Push, Stirred

_Listener: TypeAlias = Callable[[Push], None]


class LastingAnswers:
    """Who has been given some since the last command: one for each connection at most."""

    def __init__(self) -> None:
        self._given: dict[_Listener, None] = {}

    def give(self, tell: _Listener) -> None:
        """A connection is to hear when its answers end."""
        self._given[tell] = None

    def forget(self, tell: _Listener) -> None:
        """It is over."""
        self._given.pop(tell, None)

    def end(self) -> None:
        """Something has changed, or others may change it from now on. To be called before any outcome is told."""
        if self._given:
            given, self._given = self._given, {}
            for tell in given:
                tell(Stirred())
