"""Storing sample segments."""

import random
from pathlib import Path

from dwd.model.ids import SegmentId
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.storage.segments.segments import Segments, new_buffer
from tests.unit.fixtures.brick_set import VOLUME, FaultyBrick, make
from tests.unit.fixtures.lone_hooks import SEGMENT_HOOKS

SEGMENT = SegmentId(0x01_0000000123)
FOUR_TWO = Protection(4, 2)
LENGTH = 4 * (5 * BLOCK_BYTES + 640) - 7
BYTES = random.Random(1).randbytes(LENGTH)


def filled(data: bytes = BYTES) -> bytearray:
    """Return a segment buffer that holds `data`."""
    buffer = new_buffer(len(data))
    buffer[: len(data)] = data
    return buffer


async def written(segments: Segments, data: bytes = BYTES, wanted: Protection | None = None) -> Segment:
    """Store a segment."""
    return await segments.write(SEGMENT, filled(data), len(data), wanted)


async def make_segments(
    root: Path, count: int = 6, mode: Protection = FOUR_TWO
) -> tuple[Segments, dict[int, FaultyBrick]]:
    """Return a Segments over new bricks, and the bricks."""
    bricks, made = make(root, count)
    return Segments(VOLUME, bricks, mode, **SEGMENT_HOOKS), made
