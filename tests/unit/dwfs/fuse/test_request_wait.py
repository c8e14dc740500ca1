"""Waiting for kernel requests: no request is read twice, and other tasks do not starve."""

import os
import socket
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import attrs
import pyfuse3
import pytest
import trio
import trio.testing

from dwfs.cache.spin_policy import MISSES_MAX, SpinPolicy
from dwfs.client.fd_poller import FdPoller
from dwfs.fuse import request_wait
from dwfs.fuse.request_wait import RUN_S_MAX, RequestWait
from tests.harness.time_limits import HANG_S


@attrs.define
class Kernel:
    """A pipe in place of /dev/fuse, with scripted results for pyfuse3's own wait."""

    reading: int
    writing: int
    watch: FdPoller = attrs.field(factory=FdPoller)
    answers: list[bool] = attrs.field(factory=list)
    parked: int = 0

    async def park(self) -> bool:
        await trio.lowlevel.checkpoint()
        self.parked += 1
        return self.answers.pop(0)

    def request(self) -> None:
        os.write(self.writing, b"x")

    def waiting(self, policy: SpinPolicy | None = None) -> RequestWait:
        return RequestWait(self.park, self.watch, policy or SpinPolicy(), None)


@pytest.fixture(name="kernel")
def make_kernel() -> Iterator[Kernel]:
    """A kernel with no pending request."""
    reading, writing = os.pipe()
    made = Kernel(reading, writing)
    made.watch.set_kernel(reading)
    yield made
    os.close(reading)
    os.close(writing)


async def test_a_pending_request_is_taken_without_parking(kernel: Kernel) -> None:
    waiter = kernel.waiting()
    kernel.request()
    for _ in range(10):
        assert await waiter.wait()
    assert kernel.parked == 0


async def test_without_a_request_it_parks_and_ends_when_pyfuse3_ends(kernel: Kernel) -> None:
    """False means that the loop is over."""
    kernel.answers = [False]
    assert not await kernel.waiting().wait()
    assert kernel.parked == 1


async def test_a_request_that_another_task_has_taken_is_not_read(kernel: Kernel) -> None:
    """A woken task polls again, because reading without a request would block the process."""
    kernel.answers = [True, True, False]
    assert not await kernel.waiting().wait()
    assert kernel.parked == 3


async def test_daemon_input_takes_priority_over_the_next_request(kernel: Kernel) -> None:
    """If the daemon's socket is readable too, other tasks run first."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        kernel.watch.set_daemon(ours.fileno())
        theirs.send(b"x")
        kernel.request()
        kernel.answers = [True]
        assert await kernel.waiting().wait()
        assert kernel.parked == 1
        kernel.watch.set_daemon(None)


async def test_a_policy_that_does_not_spin_parks_at_once(kernel: Kernel) -> None:
    """An idle mount costs nothing."""
    kernel.request()
    kernel.answers = [True]
    assert await kernel.waiting(SpinPolicy(misses=MISSES_MAX)).wait()
    assert kernel.parked == 1


async def test_runnable_tasks_run_before_the_wait_sleeps(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next request may depend on a task that has yet to send its data."""
    monkeypatch.setattr(kernel.watch, "wait_asleep", lambda _: kernel.watch.poll())  # it would park if it found nothing
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            kernel.request()

        waiter = kernel.waiting()
        for _ in range(100):
            nursery.start_soon(send)
            assert await waiter.wait()
            assert os.read(kernel.reading, 1)
    assert kernel.parked == 0


async def test_the_wait_does_not_sleep_while_a_handler_is_pending(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reply passes from the receiver to its write task and then to the handler; a sleep in between costs 2 ms."""
    monkeypatch.setattr(kernel.watch, "wait_asleep", lambda _: pytest.fail("it sleeps"))
    waiter = kernel.waiting()
    kernel.request()
    assert await waiter.wait()
    os.read(kernel.reading, 1)
    kernel.answers = [False]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(waiter.wait)
    assert kernel.parked == 1


async def test_one_worker_polls_and_another_takes_over_when_it_blocks(kernel: Kernel) -> None:
    """Three of ten workers get a request and stay in its handler. The others end when pyfuse3 does."""
    gate, requests = trio.Event(), trio.Semaphore(0)
    results: list[bool] = []

    async def park() -> bool:
        if not gate.is_set():
            await requests.acquire()
        return not gate.is_set()

    async def work() -> None:
        results.append(await waiter.wait())
        if results[-1]:
            os.read(kernel.reading, 1)
            await gate.wait()

    waiter = RequestWait(park, kernel.watch, SpinPolicy(misses=MISSES_MAX), None)
    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(work)
            for taken in range(3):
                await trio.testing.wait_all_tasks_blocked()
                assert (requests.statistics().tasks_waiting, results) == (1, [True] * taken)
                kernel.request()
                requests.release()
            await trio.testing.wait_all_tasks_blocked()
            gate.set()
            requests.release()
    assert results == [True] * 3 + [False] * 7


async def test_nothing_starves_while_requests_stream(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a request always pending, the event loop still makes a pass after each RUN_S_MAX, and not much sooner."""
    requests, requests_per_pass, turns = 0, 10, [0]
    request_s = RUN_S_MAX / (requests_per_pass - 0.5)
    monkeypatch.setattr(request_wait, "time", SimpleNamespace(perf_counter=lambda: requests * request_s))

    async def take_turns() -> None:
        while True:
            turns.append(requests)
            await trio.lowlevel.checkpoint()

    kernel.request()
    waiter = kernel.waiting()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_turns)
        nursery.start_soon(waiter.wait)  # a standby worker, as in a mount
        while requests < 1000:
            assert await waiter.wait()
            requests += 1
        nursery.cancel_scope.cancel()
    assert kernel.parked == 0
    longest = max(after - before for before, after in pairwise([*turns, requests]))
    assert requests_per_pass <= longest <= 2 * requests_per_pass  # a task may be first in a pass and last in the next


def test_a_pyfuse3_without_the_hook_is_not_patched(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount then uses pyfuse3's own loop."""
    monkeypatch.delattr(pyfuse3, "_wait_fuse_readable")
    assert not request_wait.install(FdPoller(), None)
    assert not hasattr(pyfuse3, "_wait_fuse_readable")


def test_pyfuse3_is_not_patched_without_a_session(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The same applies with two sessions, since it is unknown which one is ours."""
    original = pyfuse3._wait_fuse_readable  # type: ignore[attr-defined]  # deliberately private
    assert not request_wait.install(FdPoller(), None)
    assert pyfuse3._wait_fuse_readable is original  # type: ignore[attr-defined]
