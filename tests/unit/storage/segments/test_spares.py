"""Shards stay in separate failure domains when a write is redirected to a spare, and when racks are too few."""

from pathlib import Path

from dwd.model.errors import BrickFault
from dwd.model.ids import SegmentId
from dwd.model.protection import Protection
from dwd.model.topology import Level
from dwd.storage.segments.segments import Segments, new_buffer
from tests.unit.fixtures.brick_set import VOLUME, make, record
from tests.unit.fixtures.lone_hooks import SEGMENT_HOOKS


async def test_a_spare_is_never_on_the_node_that_has_the_other_copy(tmp_path: Path) -> None:
    """There are three nodes with two bricks each. The last node has failed, but this has not been detected yet."""
    bricks, made = make(tmp_path, 6)
    bricks.spread_over(Level.NODE)
    for number, brick in made.items():
        bricks.update(record(number, brick.uuid, domain=f"eu/r1/n{(number + 1) // 2}"))
    made[5].write_failure = made[6].write_failure = BrickFault("connection refused")
    segments = Segments(VOLUME, bricks, Protection(1, 1), **SEGMENT_HOOKS)
    for number in range(1, 21):
        segment = await segments.write(SegmentId(number), new_buffer(100), 100)
        assert {(brick + 1) // 2 for brick in segment.bricks} == {1, 2}


async def test_shards_are_spread_by_node_if_there_is_only_one_rack(tmp_path: Path) -> None:
    """The configured rack level applies as soon as there are two racks."""
    bricks, made = make(tmp_path, 6)
    bricks.spread_over(Level.RACK)
    segments = Segments(VOLUME, bricks, Protection(1, 1), **SEGMENT_HOOKS)
    for round_, racks in enumerate(((1, 1, 1), (1, 1, 2))):
        for number, brick in made.items():
            node = (number - 1) // 2
            bricks.update(record(number, brick.uuid, domain=f"eu/r{racks[node]}/n{node}"))
        for number in range(1, 21):
            segment = await segments.write(SegmentId(round_ * 100 + number), new_buffer(100), 100)
            nodes = {(brick - 1) // 2 for brick in segment.bricks}
            assert (len(nodes), {racks[node] for node in nodes}) == (2, set(racks))
