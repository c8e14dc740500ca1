"""Calls that wait for hung disks leave worker threads for the other bricks."""

from unittest.mock import Mock

import pytest
import trio

from dwd.storage.bricks.calls import BrickCalls
from tests.harness.virtual_time import Gate, make_virtual_clock


@pytest.mark.parametrize(("hung", "delay_s"), [(1, 0.25), (3, 1)])
def test_hung_disks_do_not_hold_up_a_call_to_another(monkeypatch, hung, delay_s):
    async def scenario():
        calls, gate, threads = BrickCalls(Mock(), owns=Mock()), Gate(), []

        def hang():
            threads.append(None)
            gate.wait()

        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(calls.call, Mock(id=1 + number % hung), hang)
            await trio.sleep(0.01)
            try:
                with trio.fail_after(delay_s):
                    assert await calls.call(Mock(id=9), lambda: b"data") == b"data"
                await trio.sleep(30)
                assert len(threads) == 16 * hung
            finally:
                gate.set()

    trio.run(scenario, clock=make_virtual_clock(monkeypatch))
