"""Changes that a mount has answered itself must be logged in its order, whatever is lost or sent twice on the way.

Rule (invariant S8): those of one session travel in one message, and the next message leaves when all of them have
their outcomes. A leader logs a message in order or not at all, and what does not count of a log is its end; so each
copy begins no later than the first change that has not happened.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

import attrs

from dwd.model.ids import SessionId
from dwd.model.units import MIB

_BYTES_MAX: Final = 3 * MIB  # of one message; the rest waits for the next

_Change = TypeVar("_Change")


@attrs.define(eq=False)
class _Convoy(Generic[_Change]):
    waiting: deque[_Change] = attrs.field(factory=deque)
    under_way: list[_Change] = attrs.field(factory=list)


class Convoys(Generic[_Change]):
    """Those of all sessions. Pure; who brings them bounds them."""

    def __init__(self, bytes_of: Callable[[_Change], int]) -> None:
        self._bytes_of = bytes_of
        self._convoys: dict[SessionId, _Convoy[_Change]] = {}

    def add(self, session: SessionId, change: _Change) -> None:
        """It is behind all that the session has brought."""
        if session not in self._convoys:
            self._convoys[session] = _Convoy()
        self._convoys[session].waiting.append(change)

    def end(self, session: SessionId, change: _Change) -> bool:
        """It has its outcome; whether others may leave now."""
        convoy = self._convoys[session]
        (convoy.under_way if change in convoy.under_way else convoy.waiting).remove(change)
        if not (convoy.under_way or convoy.waiting):
            del self._convoys[session]
        return bool(convoy.waiting) and not convoy.under_way

    def leaving(self) -> list[list[_Change]]:
        """The messages that may leave now, and are under way from now on."""
        ready = [convoy for convoy in self._convoys.values() if not convoy.under_way]
        for convoy in ready:
            size = 0
            while convoy.waiting and size < _BYTES_MAX:
                convoy.under_way.append(convoy.waiting.popleft())
                size += self._bytes_of(convoy.under_way[-1])
        return [list(convoy.under_way) for convoy in ready]

    def under_way(self) -> Iterator[list[_Change]]:
        """What is left of each message that has left."""
        return iter([list(convoy.under_way) for convoy in self._convoys.values() if convoy.under_way])
