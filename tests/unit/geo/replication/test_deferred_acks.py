"""Words that count before they are logged: the last one always is, or its region is not answered."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dwd.geo.replication.deferred_acks import HELD_S, DeferredAcks
from dwd.model.ids import LogIndex
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from tests.unit.geo.region_world import three_sites


@pytest.fixture
def other() -> RegionRecord:
    """As the home knows it."""
    return list(region_rows.regions(three_sites()[0].state))[-1]


async def test_a_node_of_several_logs_at_once(other: RegionRecord) -> None:
    """Others wait for the word, and may know of what makes it void."""
    words = DeferredAcks(lambda: False, lambda: pytest.fail("it counts"))
    assert await words.hold(other.id, LogIndex(other.acked + 1))
    assert words.reach(other) == other.acked


async def test_the_furthest_is_logged_however_many_come(other: RegionRecord, autojump_clock: MockClock) -> None:
    """When the first is due. One that is said again takes the place of the same: that call may be given up."""
    words, logged, begun = DeferredAcks(lambda: True, lambda: None), list[tuple[int, float]](), trio.current_time()

    async def tell(number: int, more: int) -> None:
        if await words.hold(other.id, LogIndex(other.acked + more)):
            logged.append((number, trio.current_time() - begun))

    async with trio.open_nursery() as nursery:
        for number, more in enumerate((1, 3, 3, 2)):
            nursery.start_soon(tell, number, more)
            await trio.sleep(HELD_S / 8)
        assert words.reach(other) == other.acked + 3
    assert dict(logged) == pytest.approx({2: HELD_S})


async def test_a_word_whose_call_has_ended_is_not_kept(other: RegionRecord, mock_clock: MockClock) -> None:
    """Else an earlier one would be answered, and neither be logged."""
    words = DeferredAcks(lambda: True, lambda: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(words.hold, other.id, LogIndex(other.acked + 1))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert words.reach(other) == other.acked
