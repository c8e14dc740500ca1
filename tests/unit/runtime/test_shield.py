"""What is begun is finished, within bounds."""

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import NotSafe
from dwd.runtime.shield import FINISH_S_MAX, finishing


async def test_who_gives_up_does_not_cut_it_off(autojump_clock: MockClock) -> None:
    """It takes the time that it needs; then the caller is cancelled."""
    done = False
    with trio.move_on_after(1) as scope:
        async with finishing():
            await trio.sleep(FINISH_S_MAX)
            done = True
        await trio.sleep_forever()
    assert done
    assert scope.cancelled_caught


async def test_what_takes_too_long_after_that_is_cut_off(autojump_clock: MockClock) -> None:
    """A daemon that stops waits for nothing for ever; before it is told to, time does not count."""
    began = trio.current_time()
    with trio.move_on_after(60):
        async with finishing():
            await trio.sleep_forever()
    assert trio.current_time() - began == 60 + FINISH_S_MAX


async def test_what_it_raises_gets_out() -> None:
    """As if nothing was around it."""

    async def fail() -> None:
        async with finishing():
            await trio.lowlevel.checkpoint()
            raise NotSafe("bytes would be lost")

    with pytest.raises(NotSafe, match="bytes would be lost"):
        await fail()
