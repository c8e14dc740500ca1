"""Throttling of background work, with an autojump clock."""

import pytest
import trio

from dwd.codec.budget import Budget
from dwd.model.units import MIB
from dwd.storage.maintenance.throttle import BackgroundThrottle


class Foreground:
    """A counter of the bytes of foreground reads and writes."""

    def __init__(self) -> None:
        self.bytes = 0

    def __call__(self) -> int:
        return self.bytes


async def _seconds_for(throttle: BackgroundThrottle, megabytes: int, operations: int = 1) -> float:
    """Return the time that the throttle takes to admit `megabytes` in 1 MiB steps, including the cost of the last."""
    await throttle.spend(0, 0)  # the first sample of the foreground rate takes time
    started = trio.current_time()
    for _ in range(megabytes):
        await throttle.spend(MIB, operations)
    await throttle.spend(0, 0)
    return trio.current_time() - started


async def test_there_is_no_throttling_without_foreground_io(autojump_clock: trio.testing.MockClock) -> None:
    """An idle volume heals at full speed."""
    assert await _seconds_for(BackgroundThrottle(Budget(), Foreground(), sharers=lambda: 1), 1000) == 0


async def test_the_byte_rate_limit_is_enforced(autojump_clock: trio.testing.MockClock) -> None:
    """The rate that the operator configured is never exceeded."""
    assert await _seconds_for(
        BackgroundThrottle(Budget(bytes_per_s=10 * MIB), Foreground(), sharers=lambda: 1), 50
    ) == pytest.approx(5)


async def test_the_operation_rate_limit_is_enforced(autojump_clock: trio.testing.MockClock) -> None:
    """Many small shards cost seeks, so operations are limited too."""
    throttle = BackgroundThrottle(Budget(bytes_per_s=1000 * MIB, operations_per_s=50), Foreground(), sharers=lambda: 1)
    assert await _seconds_for(throttle, 20, 5) == pytest.approx(2)


async def _seconds_under_load(
    throttle: BackgroundThrottle, foreground: Foreground, speed: int, megabytes: int
) -> float:
    """Like _seconds_for(), while the foreground transfers `speed` bytes per second."""
    await throttle.spend(0, 0)  # take the first sample

    async def stream() -> None:
        while True:
            await trio.sleep(0.1)
            foreground.bytes += speed // 10

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream)
        await trio.sleep(1.05)
        seconds = await _seconds_for(throttle, megabytes)
        nursery.cancel_scope.cancel()
    return seconds


async def test_background_work_yields_to_foreground_io(autojump_clock: trio.testing.MockClock) -> None:
    """It runs at one eighth of the foreground rate."""
    foreground = Foreground()
    seconds = await _seconds_under_load(
        BackgroundThrottle(Budget(), foreground, sharers=lambda: 1), foreground, 200 * MIB, 400
    )
    assert 400 / seconds == pytest.approx(25, rel=0.1)


async def test_background_work_has_a_minimum_rate_under_load(autojump_clock: trio.testing.MockClock) -> None:
    """A slow foreground stream must not starve healing."""
    foreground = Foreground()
    seconds = await _seconds_under_load(
        BackgroundThrottle(Budget(), foreground, sharers=lambda: 1), foreground, 10 * MIB, 80
    )
    assert 80 / seconds == pytest.approx(8, rel=0.1)


async def test_background_work_has_a_maximum_rate_under_load(autojump_clock: trio.testing.MockClock) -> None:
    """A high rate of cached reads says nothing about spare disk and CPU capacity."""
    foreground = Foreground()
    seconds = await _seconds_under_load(
        BackgroundThrottle(Budget(), foreground, sharers=lambda: 1), foreground, 2000 * MIB, 400
    )
    assert 400 / seconds == pytest.approx(40, rel=0.1)


async def test_a_deadline_takes_priority_over_foreground_io(autojump_clock: trio.testing.MockClock) -> None:
    """The rate needed to meet the deadline is granted, up to the configured limit."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(bytes_per_s=120 * MIB), foreground, sharers=lambda: 1)
    throttle.least_bytes_per_s = 100 * MIB
    assert 400 / await _seconds_under_load(throttle, foreground, 100 * MIB, 400) == pytest.approx(100, rel=0.1)
    throttle.least_bytes_per_s = 500 * MIB
    assert 400 / await _seconds_under_load(throttle, foreground, 100 * MIB, 400) == pytest.approx(120, rel=0.1)


async def test_the_foreground_is_sampled_before_work_resumes(autojump_clock: trio.testing.MockClock) -> None:
    """After a pause, even the first megabytes yield to a stream that started in the meantime."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(), foreground, sharers=lambda: 1)
    await throttle.spend(MIB, 1)
    await trio.sleep(100)
    async with trio.open_nursery() as nursery:

        async def stream() -> None:
            while True:
                foreground.bytes += MIB
                await trio.sleep(0.01)

        nursery.start_soon(stream)
        seconds = await _seconds_for(throttle, 10)
        nursery.cancel_scope.cancel()
    assert 10 / seconds == pytest.approx(12.5, rel=0.2)


async def test_background_io_does_not_count_as_foreground_load(autojump_clock: trio.testing.MockClock) -> None:
    """Background reads go through the same counters, and must not throttle themselves."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(), foreground, sharers=lambda: 1)
    await throttle.spend(0, 0)
    for _ in range(20):
        await trio.sleep(0.1)
        foreground.bytes += 100 * MIB
        throttle.excuse(100 * MIB)
    assert await _seconds_for(throttle, 1000) == 0


async def test_full_speed_resumes_after_foreground_io_ends(autojump_clock: trio.testing.MockClock) -> None:
    """A pause between two files does not count as the end, but one idle second does."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(), foreground, sharers=lambda: 1)
    assert await _seconds_under_load(throttle, foreground, 100 * MIB, 20) > 0.5
    for _ in range(6):
        await trio.sleep(0.3)
        await throttle.spend(0, 0)
    assert await _seconds_for(throttle, 1000) == 0
    assert throttle.status().bytes_per_s is None


async def test_new_foreground_io_is_detected_at_once(autojump_clock: trio.testing.MockClock) -> None:
    """Unthrottled work yields within two samples, so that even a short read is noticed before it ends."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(), foreground, sharers=lambda: 1)
    for _ in range(100):
        await throttle.spend(MIB, 1)
        await trio.sleep(0.005)
    assert throttle.status().bytes_per_s is None
    for _ in range(20):
        foreground.bytes += MIB
        await throttle.spend(0, 1)
        await trio.sleep(0.005)
    assert throttle.status().bytes_per_s
    assert (throttle.status().bytes_per_s or 0) < 41 * MIB


async def test_the_foreground_counts_as_idle_only_after_a_second(autojump_clock: trio.testing.MockClock) -> None:
    """A pause between two files does not mean that foreground work has ended."""
    foreground = Foreground()
    throttle = BackgroundThrottle(Budget(), foreground, sharers=lambda: 1)
    await throttle.spend(0, 0)
    foreground.bytes += 100 * MIB
    await trio.sleep(0.1)
    for _ in range(8):
        await throttle.spend(0, 1)
        assert throttle.status().bytes_per_s
        await trio.sleep(0.1)
    await trio.sleep(0.4)
    await throttle.spend(0, 1)
    assert throttle.status().bytes_per_s is None


async def test_a_scrub_with_a_part_of_the_limit_leaves_the_rest_to_repairs(autojump_clock):
    throttle, scrubbed = BackgroundThrottle(Budget(bytes_per_s=10 * MIB), Foreground(), sharers=lambda: 1), []

    async def scrub():
        while True:
            await throttle.spend(MIB, 1, yields=False, parts=10)
            scrubbed.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scrub)
        seconds = await _seconds_for(throttle, 90)
        nursery.cancel_scope.cancel()
    assert (seconds, len(scrubbed)) == (pytest.approx(10, abs=0.3), pytest.approx(10, abs=1))
