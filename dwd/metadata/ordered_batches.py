"""Ordered batches: changes that a mount has acknowledged locally must be logged in the mount's order.

This must hold despite lost or duplicated messages (invariant S8). A session's changes travel in one message, and the
next message is sent only when all of them have outcomes. A leader logs a message in order or not at all, and only a
suffix of the log can be lost. Every resend therefore starts no later than the first change that was not applied.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

import attrs

from dwd.model.ids import SessionId
from dwd.model.units import MIB

_BYTES_MAX: Final = 3 * MIB  # per message; the rest waits for the next one

_Change = TypeVar("_Change")


@attrs.define(eq=False)
class _SessionBatch(Generic[_Change]):
    waiting: deque[_Change] = attrs.field(factory=deque)
    under_way: list[_Change] = attrs.field(factory=list)


class OrderedBatches(Generic[_Change]):
    """The ordered batches of all sessions. Pure; the caller limits their total size."""

    def __init__(self, bytes_of: Callable[[_Change], int]) -> None:
        self._bytes_of = bytes_of
        self._convoys: dict[SessionId, _SessionBatch[_Change]] = {}

    def add(self, session: SessionId, change: _Change) -> None:
        """Queue a change after all earlier changes of its session."""
        if session not in self._convoys:
            self._convoys[session] = _SessionBatch()
        self._convoys[session].waiting.append(change)

    def end(self, session: SessionId, change: _Change) -> bool:
        """Remove a change that has its outcome, and return whether the session's next batch can be sent."""
        convoy = self._convoys[session]
        (convoy.under_way if change in convoy.under_way else convoy.waiting).remove(change)
        if not (convoy.under_way or convoy.waiting):
            del self._convoys[session]
        return bool(convoy.waiting) and not convoy.under_way

    def leaving(self) -> list[list[_Change]]:
        """Return the batches that can be sent now, and mark them as in flight."""
        ready = [convoy for convoy in self._convoys.values() if not convoy.under_way]
        for convoy in ready:
            size = 0
            while convoy.waiting and size < _BYTES_MAX:
                convoy.under_way.append(convoy.waiting.popleft())
                size += self._bytes_of(convoy.under_way[-1])
        return [list(convoy.under_way) for convoy in ready]

    def under_way(self) -> Iterator[list[_Change]]:
        """Return the changes without an outcome in each in-flight batch."""
        return iter([list(convoy.under_way) for convoy in self._convoys.values() if convoy.under_way])
