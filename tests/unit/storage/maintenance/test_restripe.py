"""With too few bricks left, data is restriped to the strongest mode that fits. Uses real brick directories."""

from pathlib import Path

import pytest
import trio

from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB
from dwd.placement.capacity import reserve_bytes
from dwd.ports import BrickSpace
from tests.unit.fixtures.storage_node import FOUR_TWO, GRACE_S, StorageNode

pytestmark = pytest.mark.usefixtures("both_versions")


async def _modes_after_healing(storage: StorageNode) -> set[tuple[Protection, Protection | None]]:
    """Heal until no work is left, and return the (current, wanted) protections of all segments."""
    await storage.bricks.measure()
    for _ in range(3):
        await storage.healer.heal()
    await storage.garbage.collect()
    return {(segment.protection, segment.wanted) for segment in storage.state.segments(b"S")}


async def test_restriping_to_five_bricks_tolerates_two_losses_again(tmp_path: Path) -> None:
    """4+2 with five shards survives only one loss. 3+2 counts as a fallback until a sixth brick is added."""
    storage = StorageNode(tmp_path)
    await storage.fill(3)
    await storage.destroy(3)
    assert await _modes_after_healing(storage) == {(Protection(3, 2), FOUR_TWO)}
    status = storage.healer.status()
    assert (status.waiting_segments, status.no_brick, status.fallback, status.failed) == (0, 0, 3, 0)
    for number in (1, 2):
        await storage.hide(number)
    await storage.check_bytes()
    for number in (1, 2):
        await storage.bring_back(number)
    storage.add_brick(7)
    assert await _modes_after_healing(storage) == {(FOUR_TWO, None)}
    await storage.check_intact()


async def test_an_ejected_brick_is_emptied_without_a_spare(tmp_path: Path) -> None:
    """Its shards are still readable, but do not count toward redundancy."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    storage.stand(3, BrickAdminState.EJECTED)
    assert await _modes_after_healing(storage) == {(Protection(3, 2), FOUR_TWO)}
    assert 3 not in {number for number, _, _ in storage.files()}
    await storage.check_bytes()


async def test_shards_with_a_spare_brick_are_rebuilt_before_restriping(tmp_path: Path) -> None:
    """Two bricks are lost and one is added. Segments with no margin must not wait for the slower restripe."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.destroy(1)
    await storage.destroy(2)
    storage.add_brick(7)
    await storage.healer.heal()
    assert (storage.healer.status().shards_rebuilt, storage.healer.status().upgraded) == (2, 0)
    assert await _modes_after_healing(storage) == {(Protection(3, 2), FOUR_TWO)}
    await storage.check_bytes()


async def test_an_offline_brick_never_triggers_restriping(
    tmp_path: Path, virtual_clock: trio.testing.MockClock
) -> None:
    """Its node may be under maintenance.

    Replacing the brick costs a sixth of a restripe, and the restripe would have to be done twice.
    """
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.hide(3)
    virtual_clock.jump(GRACE_S + 1)
    assert await _modes_after_healing(storage) == {(FOUR_TWO, None)}
    assert storage.healer.status().no_brick == 2


async def test_data_is_not_restriped_if_it_would_be_no_safer(tmp_path: Path) -> None:
    """Two bricks can hold only two of the three copies."""
    storage = StorageNode(tmp_path, 3, Protection(1, 2))
    await storage.fill(1)
    await storage.destroy(3)
    assert await _modes_after_healing(storage) == {(Protection(1, 2), None)}


async def test_restriping_does_not_fill_the_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A narrower mode needs more space. If little is free, the shards keep waiting for a brick."""
    storage = StorageNode(tmp_path)
    await storage.fill(2)
    await storage.destroy(3)
    nearly_full = BrickSpace(total=GIB, free=reserve_bytes(GIB) + 1, device=1)
    monkeypatch.setattr(storage.bricks, "spaces", lambda: dict.fromkeys(storage.bricks.online(), nearly_full))
    assert await _modes_after_healing(storage) == {(FOUR_TWO, None)}
    assert storage.healer.status().no_brick == 2
