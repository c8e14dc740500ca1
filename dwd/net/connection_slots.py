"""A fixed pool of connection slots and its eviction policy. This module does no I/O.

A connection keeps its slot while a request is being served. Otherwise the connection that has been idle longest is
evicted for a new one: first those that never sent a request, then those between requests. Clients that send nothing, or
send very slowly, therefore cannot lock others out.
"""

from collections.abc import Callable
from itertools import chain
from typing import Final


class ConnectionSlot:
    """The slot of one connection. Created by Places.take()."""

    def __init__(self, places: "ConnectionSlots", make_room: Callable[[], None]) -> None:
        self.make_room: Final = make_room
        self._places = places
        self._among = places.strangers
        self._among[self] = None

    def hold(self) -> bool:
        """Protect the slot from eviction while a request is served. Return False if it was already evicted."""
        return self._move(self._places.served)

    def rest(self) -> None:
        """Mark the connection idle, so that it may be evicted until its next request."""
        self._move(self._places.resting)

    def leave(self) -> None:
        """Release the slot. Does nothing if it is already released."""
        self._among.pop(self, None)

    def _move(self, among: "dict[ConnectionSlot, None]") -> bool:
        if self not in self._among:
            return False
        del self._among[self]
        self._among = among
        self._among[self] = None
        return True


class ConnectionSlots:
    """A pool of slots for connections of equal privilege, so none is evicted by a less privileged one."""

    def __init__(self, places_max: int) -> None:
        self._places_max: Final = places_max
        self.strangers: Final[dict[ConnectionSlot, None]] = {}  # no request yet, oldest first
        self.resting: Final[dict[ConnectionSlot, None]] = {}  # between requests, longest idle first
        self.served: Final[dict[ConnectionSlot, None]] = {}

    def take(self, make_room: Callable[[], None]) -> ConnectionSlot | None:
        """Allocate a slot, evicting an idle connection if needed. Return None if all slots are busy.

        The new connection must close when its `make_room` callback is called.
        """
        if len(self.strangers) + len(self.resting) + len(self.served) >= self._places_max:
            longest = next(chain(self.strangers, self.resting), None)
            if longest is None:
                return None
            longest.leave()
            longest.make_room()
        return ConnectionSlot(self, make_room)
