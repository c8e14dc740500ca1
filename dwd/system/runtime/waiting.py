"""The two ways in which a background loop waits between steps: for a wakeup, or for a growing delay."""

import math

import attrs
import trio

from dwd.system.runtime.aligned_ticks import next_tick_at


class Wakeup:
    """A reusable signal for one waiting task. Signals that arrive while it works end its next wait at once."""

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event = trio.Event()

    def set(self) -> None:
        """End the current or the next wait."""
        self._event.set()

    def clear(self) -> bool:
        """Discard a pending signal, and return whether there was one."""
        if was_set := self._event.is_set():
            self._event = trio.Event()
        return was_set

    async def wait(self, timeout_s: float = math.inf) -> bool:
        """Wait for a signal and consume it. Return False if the timeout came first."""
        return await self.wait_until(trio.current_time() + timeout_s)

    async def wait_for_tick(self, period_s: float) -> bool:
        """Like wait(), until the next multiple of `period_s`."""
        return await self.wait_until(next_tick_at(period_s))

    async def wait_until(self, deadline: float) -> bool:
        """Like wait(), with a deadline."""
        with trio.move_on_at(deadline):
            await self._event.wait()
        return self.clear()


@attrs.define
class Backoff:
    """Delays that double from `first_s` up to `limit_s`."""

    first_s: float
    limit_s: float
    _last_s: float = attrs.field(default=0.0, init=False)

    def next_s(self) -> float:
        """Return the next delay."""
        self._last_s = min(2 * self._last_s or self.first_s, self.limit_s)
        return self._last_s

    def reset(self) -> None:
        """Start again with the first delay."""
        self._last_s = 0.0
