"""What stays exact when requests are booked in runs, and how near the rest comes (ADR 19)."""

import random
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from dwd.wire.messages import TracingPolicy
from dwfs.client.fd_poller import REQUESTS
from dwfs.client.tracing import KEPT, SPANS_MAX, Tracer
from dwfs.diagnostics.slow_ops import SlowOpHistory
from dwfs.engine import metrics
from dwfs.engine.metrics import METERS, Meter
from dwfs.fuse import errno_map

_NOBODY = 1 << 30  # no process has such a number


class _Mount:
    """One operation, whose requests take as long as they are told to."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.meter, self.tracer, self.lately = Meter("statfs"), Tracer(), SlowOpHistory()
        monkeypatch.setitem(METERS, "statfs", self.meter)
        monkeypatch.setattr(REQUESTS, "last", 0.0)
        for module in (errno_map, metrics):
            monkeypatch.setattr(module, "TRACER", self.tracer)
            monkeypatch.setattr(module, "LATELY", self.lately)
        for module in (errno_map, time):
            monkeypatch.setattr(module, "perf_counter", lambda: self.now)

        @errno_map.answering
        async def statfs(seconds: float, answer: trio.Event | None, ctx: SimpleNamespace) -> None:
            self.now += seconds
            if answer is not None:
                self.tracer.kept()
                await answer.wait()

        self._handler = statfs

    async def ask(self, seconds: float, thread: int = 0, answer: trio.Event | None = None) -> None:
        REQUESTS.last = self.now
        await self._handler(seconds, answer, SimpleNamespace(pid=_NOBODY + thread))
        assert KEPT.get() is None


@pytest.fixture(name="mount")
def make_mount(monkeypatch: pytest.MonkeyPatch) -> Iterator[_Mount]:
    """With chance that is the same each time."""
    state = random.getstate()
    random.seed(1)
    yield _Mount(monkeypatch)
    random.setstate(state)


async def test_counts_and_the_tail_are_exact_and_the_rest_is_near(mount: _Mount) -> None:
    """Though two programs take strict turns, one with quicker requests than the other."""
    for number in range(500_000):
        await mount.ask(0.7 if number % 10_000 == 9_999 else (20e-6, 80e-6)[number % 2], number % 2)
    counts = mount.meter.read().counts
    assert (sum(counts), sum(counts[2:]), len(mount.lately.slow())) == (500_000, 50, 50)
    assert counts[0] == pytest.approx(250_000, rel=0.1)
    assert [one.operations for one in mount.lately.requesters()] == pytest.approx([250_000] * 2, rel=0.1)


async def test_requests_that_come_at_leisure_are_all_exact(mount: _Mount) -> None:
    """Each is a run of its own."""
    for number in range(300):
        mount.now += 0.02
        await mount.ask((20e-6, 80e-6, 150e-6)[number % 3], number % 3)
    assert mount.meter.read().counts[:3] == (100, 100, 100)
    assert [one.operations for one in mount.lately.requesters()] == [100] * 3


@pytest.mark.parametrize("rate", [0.0, 0.01, 0.3, 1.0])
async def test_the_share_that_is_traced_is_the_one_that_was_asked_for(mount: _Mount, rate: float) -> None:
    """However long runs are, and whoever reads meanwhile."""
    mount.tracer.welcomed(TracingPolicy(rate, 0.5), bytes(16))
    traced = 0
    for _ in range(100):
        for _ in range(500):
            await mount.ask(20e-6)
        mount.meter.read()
        traced += len(mount.tracer.take(SPANS_MAX))
    assert traced == pytest.approx(50_000 * rate, abs=4 * (50_000 * rate * (1 - rate)) ** 0.5)


@pytest.mark.parametrize("rate", [0.0, 0.1, 1.0])
async def test_quick_requests_that_overlap_are_all_counted_and_ended(mount: _Mount, rate: float) -> None:
    """The end of one must not let another pass for plain, whose task would keep its trace for the next request."""
    mount.tracer.welcomed(TracingPolicy(rate, 0.5), bytes(16))
    for _ in range(30):
        answer = trio.Event()
        async with trio.open_nursery() as nursery:
            for _ in range(31):
                nursery.start_soon(mount.ask, 1e-6, 0, answer)
            await trio.testing.wait_all_tasks_blocked()
            await mount.ask(1e-6)
            answer.set()
    assert sum(mount.meter.read().counts) == 960
    assert len(mount.tracer.take(SPANS_MAX)) == pytest.approx(960 * rate, abs=4 * (960 * rate * (1 - rate)) ** 0.5)


async def test_a_program_whose_requests_are_not_plain_is_not_given_those_of_another(mount: _Mount) -> None:
    """Though it begins half of the runs."""
    for number in range(20_000):
        await mount.ask((20e-6, 600e-6)[number % 2], number % 2)
    mount.meter.read()
    assert [one.operations for one in mount.lately.requesters()] == [10_000] * 2
