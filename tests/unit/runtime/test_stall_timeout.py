"""What waits in vain is told so; what gets on, or has no reason outside of itself, is waited for."""

from collections.abc import Callable
from typing import NoReturn

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import NotSafe, Unreachable
from dwd.runtime.stall_timeout import PATIENCE_S, StallTimeout


def working(seconds: float, shown: list[int]) -> Callable[[], int]:
    """Progress every five seconds for so long."""
    began = trio.current_time()

    def progress() -> int:
        shown.append(int(min(trio.current_time() - began, seconds) // 5))
        return shown[-1]

    return progress


async def test_what_is_stuck_is_cancelled_with_the_reason(autojump_clock: MockClock) -> None:
    """So many seconds after its last progress, not sooner."""
    began = trio.current_time()
    with pytest.raises(Unreachable, match=r"^nobody leads$"):
        await StallTimeout(lambda: "nobody leads").perform(trio.sleep_forever, working(40, []))
    assert 40 + PATIENCE_S <= trio.current_time() - began < 40 + PATIENCE_S + 2


async def test_without_a_reason_work_takes_as_long_as_it_takes(autojump_clock: MockClock) -> None:
    """An hour without any progress."""

    async def work() -> str:
        await trio.sleep(3600)
        return "done"

    assert await StallTimeout(lambda: "").perform(work, lambda: 0) == "done"


async def test_a_reason_that_passes_is_none(autojump_clock: MockClock) -> None:
    """A leader that is found in time costs nobody his work."""
    began = trio.current_time()
    patience = StallTimeout(lambda: "nobody leads" if trio.current_time() - began < PATIENCE_S - 1 else "")
    with trio.move_on_after(60) as scope:
        await patience.perform(trio.sleep_forever, lambda: 0)
    assert scope.cancelled_caught


async def test_what_the_work_raises_gets_out() -> None:
    """As it is."""

    async def work() -> NoReturn:
        await trio.lowlevel.checkpoint()
        raise NotSafe("bytes would be lost")

    with pytest.raises(NotSafe, match="bytes would be lost"):
        await StallTimeout(lambda: "nobody leads").perform(work, lambda: 0)
