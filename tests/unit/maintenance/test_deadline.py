"""Healing on real brick folders against its deadline, by a clock that jumps."""

from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.codec.budget import Budget
from dwd.maintenance import throttle
from dwd.model.units import MIB
from tests.unit.fixtures.plant import Plant, without_thread

_DEADLINE_S = 10.0


async def _scrub_soon(plant: Plant) -> None:
    await trio.sleep(_DEADLINE_S / 10)
    plant.scrubber.start()
    await plant.scrubber.run()


async def _seconds_to_heal(plant: Plant, *, scrubbing: bool) -> float:
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        if scrubbing:
            nursery.start_soon(_scrub_soon, plant)
        await plant.healer.heal()
        nursery.cancel_scope.cancel()
    return trio.current_time() - began


@pytest.mark.parametrize(
    ("deadline_s", "scrubbing", "least_s", "most_s"),
    [
        (None, False, 2 * _DEADLINE_S, 10 * _DEADLINE_S),
        (_DEADLINE_S, False, _DEADLINE_S / 2, _DEADLINE_S),
        (_DEADLINE_S, True, _DEADLINE_S / 2, _DEADLINE_S),
    ],
)
async def test_a_deadline_is_met_beside_busy_files(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mock_clock: trio.testing.MockClock,
    deadline_s: float | None,
    scrubbing: bool,
    least_s: float,
    most_s: float,
) -> None:
    """Also while a scrub draws on the same budget; and files lose no more than it takes. Without one it is far off."""
    plant = Plant(tmp_path, bricks=7)
    await plant.fill(40, 200_000)
    await plant.destroy(1)
    monkeypatch.setattr(throttle, "_BUSY_MOST_BYTES_PER_S", 250_000)  # for so few bytes
    monkeypatch.setattr(plant.pacer, "_foreground", lambda: round(100 * MIB * trio.current_time()))
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    mock_clock.autojump_threshold = 0
    plant.pacer.budget = Budget(deadline_s=deadline_s)
    await plant.pacer.spend(0, 0)  # it has seen that files are busy: disks that take no time would be done before
    assert least_s < await _seconds_to_heal(plant, scrubbing=scrubbing) <= most_s
    assert plant.healer.status().state == "whole"
    await plant.check_whole()
