"""Draining and rebalancing on real brick directories."""

from collections import Counter
from pathlib import Path

import pytest
import trio

from dwd.model.errors import NoSpace
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Level, default_domain
from dwd.placement.usage import holdings, shard_bytes
from dwd.statemachine.schema.commands import PutBrick
from dwd.system.runtime.waiting import Wakeup
from tests.unit.fixtures.storage_node import GRACE_S, StorageNode, flip, until

pytestmark = pytest.mark.usefixtures("both_versions")


def _shards_on(storage: StorageNode, brick: int) -> int:
    """Return the number of shards recorded on a brick."""
    return sum(brick in segment.bricks for segment in storage.state.segments(b"S"))


async def test_a_drained_brick_holds_no_shards(tmp_path: Path) -> None:
    """All shards arrive intact, including one that was damaged on the brick. The remaining bytes are reported."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(5)
    victim = next(s for s in storage.state.segments(b"S") if 3 in s.bricks)
    flip(storage.shard(victim.id, victim.bricks.index(BrickId(3))))
    storage.stand(3, BrickAdminState.DRAINING)
    await storage.rebalancer.drain()
    assert _shards_on(storage, 3) == 0
    assert storage.rebalancer.status().draining == {3: 0}
    assert storage.rebalancer.status().bytes_moved > 0
    await storage.check_intact()


async def test_a_drain_without_a_target_brick_waits(tmp_path: Path) -> None:
    """With 4+2 on six bricks nothing can move until a brick is added."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    storage.stand(3, BrickAdminState.DRAINING)
    await storage.rebalancer.drain()
    left = storage.rebalancer.status().draining[BrickId(3)]
    assert left == sum(shard_bytes(segment) for segment in storage.state.segments(b"S"))
    assert _shards_on(storage, 3) == 3
    storage.add_brick(7)
    await storage.rebalancer.drain()
    assert _shards_on(storage, 3) == 0
    await storage.check_intact()


async def test_reactivating_a_brick_stops_its_drain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The remaining shards stay, and the status no longer lists the drain."""
    monkeypatch.setattr("dwd.statemachine.cluster.holdings._CHUNK", 1)
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(6)
    before = _shards_on(storage, 3)
    storage.stand(3, BrickAdminState.DRAINING)

    async def reactivate(rebuild):
        storage.stand(3, BrickAdminState.ACTIVE)
        return rebuild

    monkeypatch.setattr(storage.migration, "admit", reactivate)
    await storage.rebalancer.drain()
    assert _shards_on(storage, 3) == before - 1
    assert storage.rebalancer.status().draining == {}
    await storage.check_intact()


async def test_a_drain_reports_a_full_target_and_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No data is lost, and the next attempt completes the drain."""
    storage = StorageNode(tmp_path, bricks=6)
    await storage.fill(2)
    storage.add_brick(7)
    storage.stand(3, BrickAdminState.DRAINING)

    def full(*_: object) -> None:
        raise NoSpace("brick 7 is full")

    with monkeypatch.context() as patch:
        patch.setattr(storage.bricks.find(BrickId(7)), "write_shard", full)
        await storage.rebalancer.drain()
    assert "full" in storage.rebalancer.status().problem
    await storage.check_intact()
    await storage.bricks.measure()
    await storage.rebalancer.drain()
    assert _shards_on(storage, 3) == 0


async def test_rebalancing_onto_a_new_brick_moves_close_to_the_minimum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new brick gets its share even if the scan is chunked. At most 1.2 times the minimum is moved."""
    monkeypatch.setattr("dwd.statemachine.cluster.holdings._CHUNK", 4)
    storage = StorageNode(tmp_path)
    await storage.fill(14, 4096)
    total = sum(holdings(storage.state.segments(b"S")).by_brick.values())
    storage.add_brick(7)
    await storage.rebalancer.rebalance()
    held = holdings(storage.state.segments(b"S")).by_brick
    shard_size = shard_bytes(next(storage.state.segments(b"S")))
    assert storage.rebalancer.status().bytes_moved <= 1.2 * total / 7
    assert all(abs(held[BrickId(n)] - total / 7) <= shard_size for n in range(1, 8))
    assert storage.rebalancer.status().balance_left == 0
    await storage.check_intact()
    moved = storage.rebalancer.status().bytes_moved
    await storage.rebalancer.rebalance()
    assert storage.rebalancer.status().bytes_moved == moved


async def test_rebalancing_respects_brick_weights(tmp_path: Path) -> None:
    """A brick whose weight is reduced gives up the shards above its share."""
    storage = StorageNode(tmp_path, 4, Protection(1, 1))
    await storage.fill(24, 4096)
    before = _shards_on(storage, 2)
    storage.stand(2, BrickAdminState.ACTIVE, weight=0.25)
    await storage.rebalancer.rebalance()
    assert _shards_on(storage, 2) < before - 3
    # each other brick can take less than one more shard
    assert _shards_on(storage, 2) == pytest.approx(48 * 0.25 / 3.25, abs=3)
    await storage.check_intact()


async def test_a_brick_that_returns_after_the_grace_period_is_refilled(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """It gets its share automatically, and the status shows progress. If it returns earlier, nothing is moved."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(14, 4096)
    before = _shards_on(storage, 3)
    left: set[int] = set()
    storage.log.before = lambda _: left.add(storage.rebalancer.status().balance_left)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.rebalancer.run)
        await storage.hide(3)
        virtual_clock.jump(GRACE_S - 1)
        await storage.bring_back(3)
        await trio.testing.wait_all_tasks_blocked()
        assert (_shards_on(storage, 3), left) == (before, set())
        virtual_clock.jump(1)
        await storage.hide(3)
        virtual_clock.jump(GRACE_S + 1)
        await storage.healer.heal()
        assert _shards_on(storage, 3) == 0
        left.clear()
        await storage.bring_back(3)
        await until(lambda: _shards_on(storage, 3) >= before - 1 and not storage.rebalancer.status().balance_left)
        nursery.cancel_scope.cancel()
    assert max(left) > 0
    for number in storage.bricks.online():
        await storage.sweeper.sweep(number, at_once=True)
    await storage.check_intact()


async def test_a_new_brick_is_filled_automatically(tmp_path: Path, virtual_clock: trio.testing.MockClock) -> None:
    """No balance command is needed, whether the brick is local or on a node that has joined."""
    storage = StorageNode(tmp_path)
    await storage.fill(14, 4096)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.rebalancer.run)
        await trio.testing.wait_all_tasks_blocked()
        storage.add_brick(7)
        await until(lambda: _shards_on(storage, 7) > 0 and not storage.rebalancer.status().balance_left)
        nursery.cancel_scope.cancel()
    assert _shards_on(storage, 7) >= 14 * 6 // 7 - 1
    await storage.check_intact()


async def test_rebalancing_spreads_shards_over_new_failure_domains(tmp_path: Path) -> None:
    """Data stored on one node is spread over the nodes that joined, so that any one node may fail."""
    storage = StorageNode(tmp_path)
    await storage.fill(8, 4096)
    storage.bricks.spread_over(Level.NODE)
    for number in range(7, 19):
        storage.add_brick(number)
        record = storage.state.find_brick(BrickId(number))
        assert record is not None
        domain = default_domain(NodeId(2 + number % 2)).text
        storage.do(PutBrick(record.id, record.uuid, NodeId(1), 1.0, BrickAdminState.ACTIVE, domain, ""))
        changed = storage.state.find_brick(record.id)
        assert changed is not None
        storage.bricks.update(changed)
    await storage.rebalancer.rebalance()
    for segment in storage.state.segments(b"S"):
        assert max(Counter(storage.bricks.domain(brick) for brick in segment.bricks).values()) == 2
    await storage.check_intact()


async def test_the_mover_drains_and_rebalances_in_the_background(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """A wakeup starts a drain and a request starts a rebalance. Interrupted work resumes after a restart."""
    storage = StorageNode(tmp_path, bricks=7)
    await storage.fill(14, 4096)
    storage.stand(5, BrickAdminState.DRAINING)
    logged = Wakeup()
    storage.log.before = lambda _: logged.set()
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.rebalancer.run)
            await until(lambda: not _shards_on(storage, 5))
            storage.stand(5, BrickAdminState.ACTIVE)
            storage.rebalancer.balance()
            while not _shards_on(storage, 5):
                assert await logged.wait(600)
            nursery.cancel_scope.cancel()
        await trio.sleep(1)  # abandoned writes end
        storage.restart()
        storage.stand(5, BrickAdminState.DRAINING)
    storage.stand(5, BrickAdminState.ACTIVE)
    for number in storage.bricks.online():
        await storage.sweeper.sweep(number, at_once=True)
    await storage.check_intact()


async def test_a_drain_or_reweight_requested_on_another_node_starts_at_once(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """The rebalancer learns of it only through the brick record."""
    storage = StorageNode(tmp_path, bricks=8)
    await storage.fill(8, 4096)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.rebalancer.run)
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(100):
            storage.stand(5, BrickAdminState.DRAINING)
            await until(lambda: not _shards_on(storage, 5))
            before = _shards_on(storage, 1)
            storage.stand(1, BrickAdminState.ACTIVE, 0.01)
            await until(lambda: _shards_on(storage, 1) < before)
        nursery.cancel_scope.cancel()
