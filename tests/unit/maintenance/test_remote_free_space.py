"""Drains and forecasts where the other bricks are nearly full."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dwd.maintenance import brick_operations
from dwd.model.errors import NotSafe, Stalled
from dwd.model.ids import BrickId
from dwd.model.protection import Protection
from dwd.model.units import GIB
from dwd.placement.capacity import reserve_bytes
from dwd.ports import BrickSpace
from tests.unit.fixtures.office import Office

ONE, TOTAL = BrickId(1), 100 * GIB


@pytest.fixture
async def office(tmp_path: Path) -> AsyncIterator[Office]:
    """Three bricks, two copies, twelve files."""
    made = Office(tmp_path, 3, Protection(1, 1))
    await made.plant.fill(12)
    yield made
    made.data.close()


def leave(office: Office, monkeypatch: pytest.MonkeyPatch, free: int, devices: tuple[int, ...] = (1, 2, 3)) -> None:
    """So much is free on the device of each brick."""
    for (number, brick), device in zip(office.plant.bricks.online().items(), devices, strict=True):
        room = office.plant.bricks._places[number].room = BrickSpace(TOTAL, free, device)
        monkeypatch.setattr(brick, "space", lambda room=room: room)


async def test_a_drain_needs_room_short_of_the_reserve(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    """It used to be begun, and to leave a full volume. On one disk it frees what it takes."""
    held = (await office.register.held(ONE)).bytes
    leave(office, monkeypatch, reserve_bytes(TOTAL) + held // 3)
    with pytest.raises(NotSafe, match=f"no free space for .* of its {held} bytes"):
        await office.bricks.drain(ONE, force=False, dry_run=True)
    assert "no free space" in (await office.bricks.drain(ONE, force=True, dry_run=True)).warning
    leave(office, monkeypatch, reserve_bytes(TOTAL) + held)
    assert not (await office.bricks.drain(ONE, force=False, dry_run=True)).warning
    leave(office, monkeypatch, reserve_bytes(TOTAL), (1, 1, 1))
    assert not (await office.bricks.drain(ONE, force=False, dry_run=True)).warning


async def test_no_time_is_promised_for_what_has_no_room(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    """Healing may use the reserve, and no more."""
    held = await office.register.held(ONE)
    leave(office, monkeypatch, held.bytes)
    assert (await office.questions.what_if(["1"], 1, office.shown.append)).waiting == 0
    leave(office, monkeypatch, 1000)
    report = await office.questions.what_if(["1"], 1, office.shown.append)
    assert (report.waiting, report.seconds) == (held.shards, None)


async def test_a_drain_that_moves_nothing_is_not_waited_for(office: Office, monkeypatch: pytest.MonkeyPatch) -> None:
    """No mover runs here."""
    monkeypatch.setattr(brick_operations, "_STALLED_S", 0.1)
    await office.bricks.drain(ONE, force=False, dry_run=False)
    with pytest.raises(Stalled, match=r"the last .* shards on brick 1 have not moved"):
        await office.bricks.wait_empty(ONE, office.shown.append)
