"""Backpressure for one mount connection.

Reading stops while the waiting requests of a class exceed its credit (dwd.wire.request_classes), or while the mount
does not take its replies. Unsent file data only keeps further reads from starting.
"""

from collections.abc import Callable
from typing import Final

import trio

from dwd.codec.buffer_pool import Writable
from dwd.codec.frame import Frame
from dwd.model.units import MIB
from dwd.wire import messages as wire
from dwd.wire.request_classes import Balance, RequestClass, class_of

CHANGES: Final = (wire.Mutate, wire.Store, wire.Batch)
_OUTBOX_BYTES_MAX: Final = 4 * MIB  # of unsent replies, and again of the replies without file data that follow them
_NO_PAYLOAD: Final = bytearray()


class Incoming:
    """A request that has no reply yet. It keeps no more of its frame than it needs."""

    __slots__ = ("context", "correlation", "is_recorded", "is_searched", "payload", "payload_length", "request", "size")

    def __init__(self, frame: Frame) -> None:
        """Decode a frame. Raises BadRequest."""
        self.request, self.context = wire.decode_traced(frame.body)
        self.correlation = frame.correlation
        has_data = frame.payload_length and isinstance(self.request, wire.Store | wire.Batch)
        self.payload: Writable = frame.payload if has_data else _NO_PAYLOAD
        self.payload_length = frame.payload_length if has_data else 0
        self.size = len(frame.body) + self.payload_length
        self.is_searched = self.is_recorded = False  # see Authorizer.preparation

    @property
    def is_renewal(self) -> bool:
        """Whether the request may overtake all others."""
        return class_of(self.request) is RequestClass.RENEWAL


class InflightLimiter:
    """The waiting requests and the unsent replies of one connection."""

    def __init__(self, unsent_bytes: Callable[[], int]) -> None:
        self._unsent_bytes = unsent_bytes
        self._balances = [Balance(request_class) for request_class in RequestClass]
        self._exceeded: set[Balance] = set()
        self._waiters = trio.lowlevel.ParkingLot()
        self.reply_bytes = 0  # without file data, since the connection was last found uncongested

    def is_congested(self) -> bool:
        """Return whether so much is unsent that no read of file data may start."""
        if self._unsent_bytes() >= _OUTBOX_BYTES_MAX:
            return True
        self.reply_bytes = 0
        return False

    def is_outbox_full(self) -> bool:
        """Return whether so much is unsent that no request may be served."""
        return self.is_congested() and self.reply_bytes >= _OUTBOX_BYTES_MAX

    def is_full(self) -> bool:
        """Return whether no more requests may be read."""
        return bool(self._exceeded) or self.is_outbox_full()

    async def wait_while(self, is_limited: Callable[[], bool]) -> None:
        """Wait until a condition is false. It is tested after each ease()."""
        while is_limited():
            await self._waiters.park()

    async def wait_for_capacity(self) -> None:
        """Wait until the connection is below all limits."""
        await self.wait_while(self.is_full)

    def take(self, incoming: Incoming) -> None:
        """Count a request that has to wait."""
        balance = self._balances[class_of(incoming.request)]
        balance.take(incoming.size)
        if balance.is_exceeded:
            self._exceeded.add(balance)

    def release(self, incoming: Incoming) -> None:
        """Release a request counted by take()."""
        balance = self._balances[class_of(incoming.request)]
        balance.release(incoming.size)
        if balance in self._exceeded and not balance.is_exceeded:
            self._exceeded.remove(balance)
            self.ease()

    def ease(self) -> None:
        """Wake the waiting tasks, because the load may have dropped."""
        if self._waiters:
            self._waiters.unpark_all()
