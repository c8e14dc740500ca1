"""Healing against a deadline, on real brick directories with an autojump clock."""

from collections import Counter
from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.codec.budget import Budget
from dwd.model.protection import Protection
from dwd.ports import DiskTraffic
from dwd.storage.bricks.io.directory import BrickDirectory
from dwd.storage.maintenance.core import disk_budget
from dwd.storage.maintenance.healing_status import HealingCounters
from tests.unit.fixtures.storage_node import FOUR_TWO, StorageNode, without_thread

_DEADLINE_S = 10.0


async def _loaded_node(tmp_path, monkeypatch, mock_clock, *, mode=FOUR_TWO, is_busy=lambda _: True):
    """Return a node that has lost brick 1, and whose clients transfer 100 KB/s on each busy disk."""
    storage = StorageNode(tmp_path, bricks=7, protection=mode)
    await storage.fill(40, 200_000)
    await storage.destroy(1)
    for name, value in (("_RATE_MIN", 1000), ("_BURST_BYTES_MIN", 1000), ("_GROWTH", 0)):  # for small, instant disks
        monkeypatch.setattr(disk_budget, name, value)

    def traffic(brick):
        return DiskTraffic(brick._transferred + round(100_000 * trio.current_time()) * is_busy(brick.id), 0)

    monkeypatch.setattr(BrickDirectory, "traffic", traffic)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    mock_clock.autojump_threshold = 0
    for _ in range(6):  # detect the load first, or healing on these instant disks ends before that
        await storage.brick_throttle._sample(storage.bricks.online())
        await trio.sleep(1)
    return storage


async def _scrub_soon(storage: StorageNode) -> None:
    await trio.sleep(_DEADLINE_S / 10)
    storage.scrubber.start()
    await storage.run_scrubs()


async def _seconds_to_heal(storage: StorageNode, *, scrubbing: bool) -> float:
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        if scrubbing:
            nursery.start_soon(_scrub_soon, storage)
        await storage.healer.heal()
        nursery.cancel_scope.cancel()
    return trio.current_time() - began


@pytest.mark.parametrize(
    ("deadline_s", "scrubbing", "min_s", "max_s"),
    [
        (None, False, 2 * _DEADLINE_S, 10 * _DEADLINE_S),
        (_DEADLINE_S, False, _DEADLINE_S / 2, _DEADLINE_S),
        (_DEADLINE_S, True, _DEADLINE_S / 2, _DEADLINE_S),
    ],
)
async def test_healing_meets_its_deadline_under_foreground_load(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mock_clock: trio.testing.MockClock,
    deadline_s: float | None,
    scrubbing: bool,
    min_s: float,
    max_s: float,
) -> None:
    """This also holds while a scrub shares the budget, and healing takes no more bandwidth than it needs.

    With the default deadline, healing takes much longer.
    """
    storage = await _loaded_node(tmp_path, monkeypatch, mock_clock)
    storage.throttle.budget = Budget(deadline_s=deadline_s)
    assert min_s < await _seconds_to_heal(storage, scrubbing=scrubbing) <= max_s
    assert storage.healer.status().state == "whole"
    await storage.check_intact()


async def test_data_without_redundancy_does_not_yield_to_clients(tmp_path, monkeypatch, mock_clock):
    storage = await _loaded_node(tmp_path, monkeypatch, mock_clock, mode=Protection(4, 1))
    assert await _seconds_to_heal(storage, scrubbing=False) < 1
    await storage.check_intact()


async def test_a_busy_disk_does_not_slow_work_on_other_disks(tmp_path, monkeypatch, mock_clock):
    storage = await _loaded_node(tmp_path, monkeypatch, mock_clock, is_busy=lambda brick: brick == 2)
    seconds = []
    for bricks in ([3, 4], [2, 3]):
        began = trio.current_time()
        for _ in range(10):
            await storage.brick_throttle.spend(bricks, 50_000)
        seconds.append(trio.current_time() - began)
    assert seconds == [0, pytest.approx(14, abs=1.5)]  # at a third of 100 KB/s
    assert storage.brick_throttle.limited_disks() == 1


@pytest.mark.parametrize(("bytes_per_s", "is_late"), [(50, True), (5000, False)])
async def test_a_rate_that_would_miss_the_default_deadline_is_reported(
    tmp_path, monkeypatch, mock_clock, bytes_per_s, is_late
):
    storage = await _loaded_node(tmp_path, monkeypatch, mock_clock)
    storage.throttle.budget = Budget(bytes_per_s=bytes_per_s)
    with trio.move_on_after(2_000_000 / bytes_per_s):
        await storage.healer.heal()
    assert storage.healer.status().waiting_segments
    assert ("will miss its deadline of 24 h" in storage.healer.deadline_problem()) == is_late


@pytest.mark.parametrize(("stuck", "since"), [({"lost": 2}, 90_000), ({"blocked": 2}, 90_000), ({}, 0)])
def test_the_deadline_counts_from_when_a_repair_became_possible(stuck, since):
    first, second = (
        HealingCounters(started=0, degraded=2, **stuck),
        HealingCounters(started=90_000, degraded=9, **stuck),
    )
    first.follow(HealingCounters())
    second.follow(first)
    assert second.degraded_since == since


async def test_a_repair_avoids_a_busy_source_if_enough_others_remain(tmp_path, monkeypatch, mock_clock):
    storage = await _loaded_node(tmp_path, monkeypatch, mock_clock, is_busy=lambda brick: brick == 2)
    reads, real = Counter(), BrickDirectory.read_into
    monkeypatch.setattr(
        BrickDirectory, "read_into", lambda brick, *rest: (reads.update([brick.id]), real(brick, *rest))
    )
    await storage.healer.heal()
    assert storage.healer.status().state == "whole"
    assert 2 * reads.pop(2, 0) < min(reads.values())
