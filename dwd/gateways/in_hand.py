"""What one connection of a mount has in hand. At each bound, reading stops until there is less."""

from collections.abc import Callable
from typing import Final

import trio

from dwd.model.limits import FLIGHTS_MAX, FRAME_PAYLOAD_BYTES_MAX
from dwd.model.units import MIB

_SLOW_MAX: Final = 32  # requests that wait for disks, or until the state is known to be fresh
_HELD_BYTES_MAX: Final = (FLIGHTS_MAX + 2) * FRAME_PAYLOAD_BYTES_MAX  # that they bring or will bring
_OUTBOX_BYTES_MAX: Final = 4 * MIB  # replies that are not sent yet


class InHand:
    """Of one connection."""

    def __init__(self, unsent_bytes: Callable[[], int]) -> None:
        self._unsent_bytes = unsent_bytes
        self._slow = 0
        self._held_bytes = 0
        self._eased = trio.Event()  # replaced each time that less is in hand

    def is_full(self) -> bool:
        """Whether no more requests are to be taken."""
        return (
            self._slow >= _SLOW_MAX or self._held_bytes >= _HELD_BYTES_MAX or self._unsent_bytes() >= _OUTBOX_BYTES_MAX
        )

    async def until_room(self) -> None:
        """Return when more may be."""
        while self.is_full():
            await self._eased.wait()

    def take(self, held_bytes: int = 0) -> None:
        """A request has to wait."""
        self._slow += 1
        self._held_bytes += held_bytes

    def give(self, held_bytes: int = 0) -> None:
        """It waits no more."""
        self._slow -= 1
        self._held_bytes -= held_bytes
        self.ease()

    def ease(self) -> None:
        """Whoever waits for room looks again."""
        eased, self._eased = self._eased, trio.Event()
        eased.set()
