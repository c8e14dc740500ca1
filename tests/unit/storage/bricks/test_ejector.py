"""Bricks that keep failing are ejected, but never more than a segment can lose."""

from pathlib import Path

import pytest
import trio

from dwd.model.errors import BrickFault
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from dwd.placement import health
from dwd.storage.bricks import bricks as module
from dwd.storage.bricks.conditions import Condition
from dwd.storage.bricks.ejector import Ejector
from tests.unit.fixtures.storage_node import FOUR_TWO, StorageNode


async def _fail(storage: StorageNode, *numbers: int, rounds: int) -> None:
    """Run the prober for some rounds, and report an error for the given bricks in each."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.bricks.run)
        nursery.start_soon(Ejector(storage.metadata, storage.bricks, FOUR_TWO).run)
        for _ in range(rounds):
            for number in numbers:
                storage.bricks.report(BrickId(number), 0.001, BrickFault("Input/output error"))
            await trio.sleep(0.06)
        nursery.cancel_scope.cancel()


def _inactive_states(storage: StorageNode) -> dict[int, BrickAdminState]:
    found = {record.id: record.admin_state for record in storage.state.bricks()}
    return {number: admin_state for number, admin_state in found.items() if admin_state is not BrickAdminState.ACTIVE}


async def test_a_brick_that_keeps_failing_is_ejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """It is suspected first. If that persists, the ejection and its reason are recorded automatically."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    storage = StorageNode(tmp_path)
    await _fail(storage, 3, rounds=8)
    assert storage.bricks.condition(BrickId(3)).condition is Condition.SUSPECTED
    assert _inactive_states(storage) == {}
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.4)
    storage = StorageNode(tmp_path / "other")
    await _fail(storage, 3, rounds=16)
    assert _inactive_states(storage) == {3: BrickAdminState.EJECTED}
    record = storage.state.find_brick(BrickId(3))
    assert record is not None
    assert "3 errors within" in record.note
    assert "Input/output error" in record.note
    assert storage.bricks.records()[BrickId(3)].admin_state is BrickAdminState.EJECTED


async def test_no_more_bricks_are_ejected_than_a_segment_can_lose(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """Three bad disks at once suggest one bad cable, and 4+2 could not be read without them."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.2)
    storage = StorageNode(tmp_path)
    await _fail(storage, 1, 2, 3, rounds=12)
    assert _inactive_states(storage) == {}


async def test_a_reactivated_brick_is_not_ejected_for_its_old_errors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """Its cable may have been replaced, for example."""
    monkeypatch.setattr(module, "_PERIOD_S", 0.02)
    monkeypatch.setattr(health, "SUSPECT_S_MAX", 0.2)
    storage = StorageNode(tmp_path)
    await _fail(storage, 3, rounds=16)
    assert _inactive_states(storage)[3] is BrickAdminState.EJECTED
    storage.stand(3, BrickAdminState.ACTIVE)
    await _fail(storage, rounds=1)
    assert 3 not in _inactive_states(storage)


async def test_bricks_that_another_group_finds_failing_are_ejected_within_the_same_limit(tmp_path: Path) -> None:
    storage = StorageNode(tmp_path)
    ejector = Ejector(storage.metadata, storage.bricks, FOUR_TWO)
    await ejector.eject(dict.fromkeys((1, 2, 3), "group 1: 3 errors"))
    assert _inactive_states(storage) == {}
    await ejector.eject({3: "group 1: 3 errors"})
    assert _inactive_states(storage) == {3: BrickAdminState.EJECTED}
