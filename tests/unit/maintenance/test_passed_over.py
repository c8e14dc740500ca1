"""A repair that was passed over is not done: who reads "whole" may pull the next disks."""

from pathlib import Path

from tests.unit.fixtures.plant import Plant


async def test_a_segment_in_somebody_elses_hand_is_not_counted_as_healed(tmp_path: Path) -> None:
    """The next round heals it."""
    plant = Plant(tmp_path, bricks=7)
    await plant.fill(6)
    await plant.destroy(2)
    segment = next(one for one in plant.state.segments(b"S") if 2 in one.bricks)
    with plant.claims.claim(segment.id):
        await plant.healer.heal()
    status = plant.healer.status()
    assert (status.state, status.waiting_segments) == ("waiting", 1)
    await plant.healer.heal()
    await plant.check_whole()
    assert plant.healer.status().state == "whole"
