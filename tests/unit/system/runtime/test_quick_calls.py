"""Blocking calls for which the event loop waits briefly."""

import threading

import pytest
import trio

from dwd.system.runtime.quick_calls import QuickCalls


def test_a_hanging_call_leaves_the_loop_running_and_reports_its_error():
    calls, released = QuickCalls(), threading.Event()

    def hang():
        assert released.wait(30)
        raise OSError("late")

    async def main():
        for _ in range(20):  # also once the calls count as slow
            released.clear()
            trio.lowlevel.current_trio_token().run_sync_soon(released.set)
            with pytest.raises(OSError, match="late"):
                await calls.run(hang)

    trio.run(main)
