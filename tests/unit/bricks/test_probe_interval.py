"""Bricks are looked at less often while nobody uses them, and at the old pace as soon as somebody does."""

import pytest

from dwd.bricks.bricks import ProbeIntervals


def _looks(periods: ProbeIntervals, beats: range, *, is_near: bool, is_used: bool = False) -> int:
    looked, count = float(beats.start - 1), 0
    for beat in beats:
        if is_used:
            periods.stir()
        periods.begin_round(beat)
        if periods.is_due(beat - looked, is_near=is_near):
            looked, count = beat + 0.01, count + 1
    return count


@pytest.mark.parametrize(("is_near", "in_use", "at_rest"), [(True, 24, 6), (False, 8, 2)])
def test_looks_in_24_seconds(in_use: int, at_rest: int, *, is_near: bool) -> None:
    """Rest begins ten seconds after the last use, and ends with the next."""
    periods = ProbeIntervals()
    assert _looks(periods, range(24), is_near=is_near, is_used=True) == in_use
    assert _looks(periods, range(24, 33), is_near=is_near) == in_use * 9 // 24
    assert _looks(periods, range(33, 57), is_near=is_near) == at_rest
    assert _looks(periods, range(57, 81), is_near=is_near, is_used=True) == in_use
