"""Blocking calls that usually end sooner than a callback from a thread would arrive."""

import threading
from collections.abc import Callable
from time import perf_counter
from typing import Final

import trio
from outcome import Outcome

_QUICK_S: Final = 0.0015
_BLOCK_S_MAX: Final = 0.004
_PROBE_CALLS: Final = 8  # after slow calls, one in this many is waited for
_AVERAGE_WINDOW: Final = 8


class QuickCalls:
    """Runs calls in a thread. While they are quick, the event loop blocks for each, and so leaves it the GIL."""

    def __init__(self) -> None:
        self._usual_s = 0.0  # moving average of the waits
        self._calls = 0

    async def run(self, function: Callable[[], None]) -> None:
        """Run a function to completion, even if the task is cancelled meanwhile."""
        self._calls += 1
        if self._usual_s >= _QUICK_S and self._calls % _PROBE_CALLS:
            await trio.to_thread.run_sync(function)
            return
        running, results, began = threading.Lock(), list[Outcome[None]](), perf_counter()

        def deliver(result: Outcome[None]) -> None:
            results.append(result)
            running.release()

        running.acquire()
        trio.lowlevel.start_thread_soon(function, deliver)
        has_ended = running.acquire(timeout=_BLOCK_S_MAX)
        self._usual_s += (min(perf_counter() - began, 2 * _QUICK_S) - self._usual_s) / _AVERAGE_WINDOW
        if not has_ended:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(running.acquire)
        results[0].unwrap()
