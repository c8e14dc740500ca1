"""Data written while a node or rack is offline survives the loss of any one domain after it returns."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio

from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.statemachine.schema.commands import PutBrick
from tests.unit.fixtures.storage_node import FOUR_TWO, GRACE_S, StorageNode, until

pytestmark = pytest.mark.usefixtures("both_versions")

_TWO_TWO = Protection(2, 2)


def _make_node(directory: Path, protection: Protection, level: Level, locations: Sequence[str]) -> StorageNode:
    """Create a node with one brick at each location, given as rack/node."""
    storage = StorageNode(directory, len(locations), protection)
    storage.bricks.spread_over(level)
    for record, location in zip(storage.bricks.records().values(), locations, strict=True):
        storage.do(PutBrick(record.id, record.uuid, record.node, 1.0, record.admin_state, f"eu/{location}", ""))
        storage.stand(record.id, record.admin_state)
    return storage


def _max_shards_per_location(storage: StorageNode, locations: Sequence[str]) -> int:
    """Return the largest number of shards of one segment at one location."""
    counters = (Counter(locations[brick - 1] for brick in segment.bricks) for segment in storage.state.segments(b"S"))
    return max(max(counter.values()) for counter in counters)


def _modes(storage: StorageNode) -> set[tuple[Protection, Protection | None]]:
    return {(segment.protection, segment.wanted) for segment in storage.state.segments(b"S")}


@pytest.mark.parametrize("in_flight", [False, True])
async def test_copies_are_spread_again_after_a_short_node_outage(
    tmp_path: Path, virtual_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, *, in_flight: bool
) -> None:
    """This includes segments that are recorded only after the node has returned."""
    locations = ["r/a", "r/a", "r/b"]
    storage = _make_node(tmp_path, Protection(1, 1), Level.NODE, locations)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.rebalancer.run)
        await trio.testing.wait_all_tasks_blocked()
        await storage.hide(3)
        await storage.fill(2, 4096)
        assert _max_shards_per_location(storage, locations) == 2
        with monkeypatch.context() as patch:
            if in_flight:
                patch.setattr(storage.rebalancer, "_spread", trio.lowlevel.checkpoint)
            await storage.bring_back(3)
            await trio.testing.wait_all_tasks_blocked()
        virtual_clock.jump(60 if in_flight else 0)
        with trio.fail_after(GRACE_S / 2):
            await until(lambda: _max_shards_per_location(storage, locations) == 1)
        nursery.cancel_scope.cancel()
    await storage.check_bytes()


async def test_the_fallback_during_an_outage_can_be_spread_over_both_nodes(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """4+2 fits the six bricks of the remaining node but could never be spread. Neither writer nor healer uses it."""
    locations = ["r/a"] * 6 + ["r/b"] * 2
    storage = _make_node(tmp_path, FOUR_TWO, Level.NODE, locations)
    for number in (7, 8):
        await storage.hide(number)
    await storage.fill(2, 4096)
    assert _modes(storage) == {(_TWO_TWO, FOUR_TWO)}
    virtual_clock.jump(GRACE_S + 1)
    await storage.healer.heal()
    assert (_modes(storage), storage.healer.status().upgraded) == ({(_TWO_TWO, FOUR_TWO)}, 0)
    for number in (7, 8):
        await storage.bring_back(number)
    await storage.rebalancer.rebalance()
    assert _max_shards_per_location(storage, locations) == 2


async def test_shards_are_spread_by_node_while_only_one_rack_is_online(tmp_path: Path) -> None:
    """The chosen mode can later be spread over both racks."""
    locations = ["r1/a"] * 4 + ["r1/b"] * 4 + ["r2/c"] * 2
    storage = _make_node(tmp_path, FOUR_TWO, Level.RACK, locations)
    for number in (9, 10):
        await storage.hide(number)
    await storage.fill(12, 4096)
    assert (_modes(storage), _max_shards_per_location(storage, locations)) == ({(_TWO_TWO, FOUR_TWO)}, 2)
    await storage.bring_back(9)
    assert storage.bricks.domain(BrickId(1)) == storage.bricks.domain(BrickId(5))
