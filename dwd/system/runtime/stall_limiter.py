"""A limit on concurrent work that stalled work cannot exhaust."""

import trio


class StallLimiter:
    """An async context manager that admits `slots` tasks, in order. A task keeps its slot for at most `stall_s`.

    The task then continues without a slot, so the caller needs a second, wider limit on stalled work.
    """

    def __init__(self, slots: int, stall_s: float) -> None:
        self._slots = slots
        self._stall_s = stall_s
        self._holders: dict[trio.lowlevel.Task, float] = {}  # until when, earliest first
        self._turn = trio.StrictFIFOLock()
        self._released = trio.lowlevel.ParkingLot()

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()

    def acquire_nowait(self) -> bool:
        """Give the current task a slot if one is free, and return whether it has."""
        if self._turn.locked() or len(self._holders) >= self._slots:
            return False
        self._take_slot()
        return True

    async def acquire(self) -> None:
        """Wait until the current task has a slot."""
        if not self.acquire_nowait():
            async with self._turn:
                await self._free_slot()
                self._take_slot()

    def release(self) -> None:
        """Free the current task's slot, if it still has one."""
        if self._holders.pop(trio.lowlevel.current_task(), None) is not None and self._released:
            self._released.unpark()

    def _take_slot(self) -> None:
        self._holders[trio.lowlevel.current_task()] = trio.current_time() + self._stall_s

    async def _free_slot(self) -> None:
        if len(self._holders) >= self._slots:
            with trio.move_on_at(next(iter(self._holders.values()))):
                await self._released.park()
        if len(self._holders) >= self._slots:
            del self._holders[next(iter(self._holders))]
