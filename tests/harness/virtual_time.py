"""Virtual time for code that uses trio's worker threads.

Trio's autojump clock takes a task that waits for a thread to be idle, and jumps to that task's timeout. This clock
stands still while a thread works, even an abandoned one. A thread that must time out waits at a `Gate`.
"""

import math
import threading
from contextlib import suppress
from typing import Final

import attrs
import pytest
import trio
from trio.testing import MockClock

_RATE: Final = 1e-4  # not 0, because code may tell the order of two events from their times
_START_S: Final = 10_000.0  # trio's own clock starts no earlier


@attrs.define
class _Workers:
    """The worker threads of one run."""

    count: int = 0
    waiting_at: list["Gate"] = attrs.Factory(list)  # one entry per waiting thread

    def update_clock(self) -> None:
        blocked = sum(not gate.is_set() for gate in self.waiting_at.copy())
        trio.lowlevel.current_clock().autojump_threshold = math.inf if self.count > blocked else 0


_WORKERS: Final = trio.lowlevel.RunVar[_Workers]("workers")


def _workers() -> _Workers:
    if _WORKERS.get(None) is None:
        _WORKERS.set(_Workers())
    return _WORKERS.get()


@attrs.frozen
class _CountingLimiter:
    """Trio holds a limiter from before a thread starts until its result has reached the event loop."""

    limiter: trio.CapacityLimiter
    workers: _Workers

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        await self.limiter.acquire_on_behalf_of(borrower)
        self.workers.count += 1
        self.workers.update_clock()

    def release_on_behalf_of(self, borrower: object) -> None:
        self.limiter.release_on_behalf_of(borrower)
        self.workers.count -= 1
        self.workers.update_clock()


class Gate(threading.Event):
    """An event that lets virtual time pass while worker threads wait for it. Create and set it in a task."""

    def __init__(self) -> None:
        super().__init__()
        self._workers = _workers()
        self._token = trio.lowlevel.current_trio_token()
        self._loop_thread = threading.current_thread()

    def set(self) -> None:
        super().set()
        self._workers.update_clock()

    def wait(self, timeout: float | None = None) -> bool:
        assert self.is_set() or threading.current_thread() is not self._loop_thread, "this blocks the event loop"
        self._workers.waiting_at.append(self)
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._workers.update_clock)
        try:
            return super().wait(timeout)
        finally:
            self._workers.waiting_at.remove(self)


def make_virtual_clock(monkeypatch: pytest.MonkeyPatch) -> MockClock:
    """Return the clock for one run, and make `trio.to_thread.run_sync` stop it."""
    run_sync = trio.to_thread.run_sync

    async def run_counted(*arguments, limiter=None, **options):
        counting = _CountingLimiter(limiter or trio.to_thread.current_default_thread_limiter(), _workers())
        return await run_sync(*arguments, limiter=counting, **options)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_counted)
    clock = MockClock(rate=_RATE, autojump_threshold=0)
    clock.jump(_START_S)
    return clock
