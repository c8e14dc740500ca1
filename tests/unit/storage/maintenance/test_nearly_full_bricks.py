"""Drains and rebuild estimates when the other bricks are nearly full."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dwd.model.display import shown_bytes
from dwd.model.errors import NotSafe, Stalled
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.units import GIB
from dwd.placement.capacity import reserve_bytes
from dwd.ports import BrickSpace
from dwd.storage.maintenance import brick_operations
from tests.unit.fixtures.admin_node import AdminNode

ONE, TOTAL = BrickId(1), 100 * GIB


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Three bricks, two copies, twelve files."""
    made = AdminNode(tmp_path, 3, Protection(1, 1))
    await made.storage.fill(12)
    yield made
    made.data.close()


def set_free_space(
    admin: AdminNode, monkeypatch: pytest.MonkeyPatch, free: int, devices: tuple[int, ...] = (1, 2, 3)
) -> None:
    """Make the device of each brick report `free` bytes."""
    for (number, brick), device in zip(admin.storage.bricks.online().items(), devices, strict=True):
        space = admin.storage.bricks._entries[number].space = BrickSpace(TOTAL, free, device)
        monkeypatch.setattr(brick, "space", lambda space=space: space)


async def test_a_drain_needs_free_space_outside_the_reserve(admin: AdminNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the drain started and filled the volume. On a shared disk, a drain frees as much as it uses."""
    held = (await admin.register.held(ONE)).bytes
    set_free_space(admin, monkeypatch, reserve_bytes(TOTAL) + held // 3)
    with pytest.raises(NotSafe, match=f"no free space for .* of its {shown_bytes(held)}"):
        await admin.bricks.drain(ONE, force=False, dry_run=True)
    assert "no free space" in (await admin.bricks.drain(ONE, force=True, dry_run=True)).warning
    set_free_space(admin, monkeypatch, reserve_bytes(TOTAL) + held)
    assert not (await admin.bricks.drain(ONE, force=False, dry_run=True)).warning
    set_free_space(admin, monkeypatch, reserve_bytes(TOTAL), (1, 1, 1))
    assert not (await admin.bricks.drain(ONE, force=False, dry_run=True)).warning


async def test_what_if_gives_no_rebuild_time_without_free_space(
    admin: AdminNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Healing may use the reserve, but no more."""
    held = await admin.register.held(ONE)
    set_free_space(admin, monkeypatch, held.bytes)
    assert (await admin.placement_reports.what_if(["1"], 1, admin.shown.append)).waiting == 0
    set_free_space(admin, monkeypatch, 1000)
    report = await admin.placement_reports.what_if(["1"], 1, admin.shown.append)
    assert (report.waiting, report.seconds) == (held.shards, None)


async def test_waiting_for_a_stalled_drain_fails(admin: AdminNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rebalancer is not running in this test."""
    monkeypatch.setattr(brick_operations, "_STALLED_S", 0.1)
    await admin.bricks.drain(ONE, force=False, dry_run=False)
    with pytest.raises(Stalled, match=r"the last .* shards on brick 1 have not moved"):
        await admin.bricks.wait_empty(ONE, admin.shown.append)
