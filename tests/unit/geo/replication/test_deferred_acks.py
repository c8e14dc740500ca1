"""Acks that count before they are logged: the latest is always logged, or its region gets no reply."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dwd.geo.replication.deferred_acks import HELD_S, DeferredAcks
from dwd.model.ids import LogIndex
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from tests.unit.statemachine.geo.sites import three_sites


@pytest.fixture
def peer() -> RegionRecord:
    """Return the primary's record of a remote region."""
    return list(region_rows.regions(three_sites()[0].state))[-1]


async def test_an_ack_is_logged_immediately_in_a_multi_node_region(peer: RegionRecord) -> None:
    """Other nodes wait for the ack, and may know of a change that invalidates it."""
    acks = DeferredAcks(lambda: False, lambda: pytest.fail("it counts"))
    assert await acks.hold(peer.id, LogIndex(peer.acked + 1))
    assert acks.acked_index(peer) == peer.acked


async def test_only_the_highest_ack_is_logged(peer: RegionRecord, autojump_clock: MockClock) -> None:
    """It is logged when the first ack is due. A repeated ack replaces the original, whose request may be cancelled."""
    acks, logged, begun = DeferredAcks(lambda: True, lambda: None), list[tuple[int, float]](), trio.current_time()

    async def send_ack(number: int, delta: int) -> None:
        if await acks.hold(peer.id, LogIndex(peer.acked + delta)):
            logged.append((number, trio.current_time() - begun))

    async with trio.open_nursery() as nursery:
        for number, delta in enumerate((1, 3, 3, 2)):
            nursery.start_soon(send_ack, number, delta)
            await trio.sleep(HELD_S / 8)
        assert acks.acked_index(peer) == peer.acked + 3
    assert dict(logged) == pytest.approx({2: HELD_S})


async def test_the_ack_of_a_cancelled_request_is_discarded(peer: RegionRecord, mock_clock: MockClock) -> None:
    """Otherwise a lower ack would get a reply, and neither would be logged."""
    acks = DeferredAcks(lambda: True, lambda: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(acks.hold, peer.id, LogIndex(peer.acked + 1))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert acks.acked_index(peer) == peer.acked
