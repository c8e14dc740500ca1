"""The virtual clock waits for worker threads, unless they wait at a gate."""

import time

import trio

from tests.harness.virtual_time import Gate, make_virtual_clock


def test_a_working_thread_does_not_time_out(monkeypatch):
    async def scenario():
        with trio.fail_after(1):
            await trio.to_thread.run_sync(time.sleep, 0.02, abandon_on_cancel=True)
        await trio.sleep(86_400)

    trio.run(scenario, clock=make_virtual_clock(monkeypatch))


def test_a_thread_at_a_gate_times_out_and_stops_the_clock_when_released(monkeypatch):
    finished = []

    def work(gate):
        gate.wait()
        time.sleep(0.02)
        finished.append(True)

    async def scenario():
        gate = Gate()
        with trio.move_on_after(86_400):
            await trio.to_thread.run_sync(work, gate, abandon_on_cancel=True)
        assert not finished
        gate.set()
        await trio.sleep(1)
        assert finished

    trio.run(scenario, clock=make_virtual_clock(monkeypatch))
