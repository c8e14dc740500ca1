"""Waiting for the kernel's requests: none is read that another has taken, and nothing else starves meanwhile."""

import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import attrs
import pyfuse3
import pytest
import trio
import trio.testing

from dwfs.cache.spin_policy import MISSES_MAX, SpinPolicy
from dwfs.client.fd_poller import FdPoller
from dwfs.fuse import request_wait
from dwfs.fuse.request_wait import RUN_S_MAX, RequestWait

_STREAM_S = 0.2


@attrs.define
class Kernel:
    """A pipe in place of /dev/fuse, and pyfuse3's own wait as a script of answers."""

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
    """With no request in it."""
    reading, writing = os.pipe()
    made = Kernel(reading, writing)
    made.watch.set_kernel(reading)
    yield made
    os.close(reading)
    os.close(writing)


async def test_a_request_that_is_there_is_taken_without_parking(kernel: Kernel) -> None:
    """That is what all this is for."""
    waiting = kernel.waiting()
    kernel.request()
    for _ in range(10):
        assert await waiting.wait()
    assert kernel.parked == 0


async def test_without_a_request_it_parks_and_ends_when_pyfuse3_ends(kernel: Kernel) -> None:
    """False means that the loop is over."""
    kernel.answers = [False]
    assert not await kernel.waiting().wait()
    assert kernel.parked == 1


async def test_a_request_that_another_task_has_taken_is_not_read(kernel: Kernel) -> None:
    """Woken, it looks before it says so: reading what is not there would block the process."""
    kernel.answers = [True, True, False]
    assert not await kernel.waiting().wait()
    assert kernel.parked == 3


async def test_the_daemon_comes_first(kernel: Kernel) -> None:
    """When its socket has something as well, other tasks get their turn before the next request."""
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


async def test_whoever_can_run_does_before_it_sleeps(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task has yet to send bytes: no request comes before."""
    monkeypatch.setattr(kernel.watch, "wait_asleep", lambda _: kernel.watch.look())  # finding nothing, it would park
    async with trio.open_nursery() as nursery:

        async def send() -> None:
            kernel.request()

        waiting = kernel.waiting()
        for _ in range(100):
            nursery.start_soon(send)
            assert await waiting.wait()
            assert os.read(kernel.reading, 1)
    assert kernel.parked == 0


async def test_it_does_not_sleep_while_a_handler_waits(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    """An answer goes from the receiver to its flight, and from there to the handler: a sleep between costs 2 ms."""
    monkeypatch.setattr(kernel.watch, "wait_asleep", lambda _: pytest.fail("it sleeps"))
    waiting = kernel.waiting()
    kernel.request()
    assert await waiting.wait()
    os.read(kernel.reading, 1)
    kernel.answers = [False]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(waiting.wait)
    assert kernel.parked == 1


async def test_one_worker_attends_and_another_takes_over_when_it_waits(kernel: Kernel) -> None:
    """Of ten, three get a request and stay in its handler; when pyfuse3 ends, all the others do."""
    gate, asks = trio.Event(), trio.Semaphore(0)
    ends: list[bool] = []

    async def park() -> bool:
        if not gate.is_set():
            await asks.acquire()
        return not gate.is_set()

    async def work() -> None:
        ends.append(await waiting.wait())
        if ends[-1]:
            os.read(kernel.reading, 1)
            await gate.wait()

    waiting = RequestWait(park, kernel.watch, SpinPolicy(misses=MISSES_MAX), None)
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(work)
            for taken in range(3):
                await trio.testing.wait_all_tasks_blocked()
                assert (asks.statistics().tasks_waiting, ends) == (1, [True] * taken)
                kernel.request()
                asks.release()
            await trio.testing.wait_all_tasks_blocked()
            gate.set()
            asks.release()
    assert ends == [True] * 3 + [False] * 7


async def _timer(gaps: list[float]) -> None:
    """A task that wants to run each millisecond; time is that of this process, for others run here too."""
    last = time.process_time()
    while True:
        await trio.sleep(0.001)
        now = time.process_time()
        gaps.append(now - last)
        last = now


async def _echo(gaps: list[float]) -> None:
    one, other = trio.socket.socketpair()
    with one, other:
        while True:
            begun = time.process_time()
            await one.send(b"x")
            await other.recv(1)
            gaps.append(time.process_time() - begun)


@pytest.mark.parametrize(("other_task", "turns"), [(_timer, 2), (_echo, 4)], ids=["timer", "echo"])
async def test_nothing_starves_while_requests_stream(
    other_task: Callable[[list[float]], Awaitable[None]], turns: int, kernel: Kernel
) -> None:
    """The next request is always there already: still each turn of another task comes within RUN_S_MAX.

    A timer takes two (its time comes, it runs), an echo over a socket twice as many. One whole try of three, for a
    machine that is full adds its own delays: a task that starves comes late in each.
    """
    longest = [max(await _gaps_beside_requests(other_task, kernel)) for _ in range(3)]
    assert min(longest) < (turns + 1) * RUN_S_MAX


async def _gaps_beside_requests(other_task: Callable[[list[float]], Awaitable[None]], kernel: Kernel) -> list[float]:
    """Seconds between its turns, while a request is there whenever the mount looks."""
    kernel.request()
    gaps: list[float] = []
    waiting = kernel.waiting()
    requests = 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other_task, gaps)
        nursery.start_soon(waiting.wait)  # it stands by, as in a mount
        end = time.process_time() + _STREAM_S
        while time.process_time() < end:
            assert await waiting.wait()
            requests += 1
        nursery.cancel_scope.cancel()
    assert kernel.parked == 0
    assert requests > 1000
    assert len(gaps) > 10
    return gaps


def test_a_pyfuse3_without_the_name_is_left_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount then works as pyfuse3 made it."""
    monkeypatch.delattr(pyfuse3, "_wait_fuse_readable")
    assert not request_wait.install(FdPoller(), None)
    assert not hasattr(pyfuse3, "_wait_fuse_readable")


def test_without_a_session_nothing_is_replaced(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Nor with two: which one is ours could not be told."""
    theirs = pyfuse3._wait_fuse_readable  # type: ignore[attr-defined]  # not public: that is the point
    assert not request_wait.install(FdPoller(), None)
    assert pyfuse3._wait_fuse_readable is theirs  # type: ignore[attr-defined]
