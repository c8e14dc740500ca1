"""What is kept of the segments that were written last."""

import pytest

from dwd.geo.replication.segment_cache import RecentSegmentCache
from dwd.model.ids import SegmentId
from dwd.model.units import MIB


@pytest.mark.parametrize(("size", "kept"), [(MIB, 4), (1, 64)])
def test_copies_of_the_latest_are_kept(size: int, kept: int) -> None:
    """Bounded by bytes and by number; the buffer is used again."""
    fresh, buffer = RecentSegmentCache(), bytearray(size)
    for number in range(70):
        buffer[0] = number
        fresh.note(SegmentId(number), memoryview(buffer))
    found = (fresh.find(SegmentId(number)) for number in range(70))
    assert [one[0] for one in found if one is not None] == list(range(70 - kept, 70))
