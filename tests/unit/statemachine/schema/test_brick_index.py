"""The changes to the index from bricks to segments."""

import random

from dwd.model.bitmaps import RUN_IDS
from dwd.model.ids import NO_BRICK
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.schema.brick_index import IndexChanges


def test_adding_a_run_equals_adding_each_of_its_segments():
    chance, segments = random.Random(1), []
    for number in sorted(chance.sample(range(3 * RUN_IDS, 4 * RUN_IDS), 300)):
        protection, length = chance.choice([Protection(4, 2), Protection(1, 1)]), chance.randrange(1, 1 << 23)
        bricks = tuple(chance.choices([NO_BRICK, *range(1, 12)], k=protection.width))
        wanted = chance.choice([None, Protection(8, 3)])
        segments.append(Segment(1, number, protection, length, length, bricks, bytes(32), wanted))
    together, singly = IndexChanges(), IndexChanges()
    together.add_run(3, segments)
    for segment in segments:
        singly.count(segment, 1)
    assert (together.totals, together.flipped) == (singly.totals, singly.flipped)
