"""A rate is held within five hundredths, whatever the pieces; a pause earns no more than a moment's burst."""

import pytest

from dwd.geo.core.throttle import Throttle
from tests.harness.sizes import size


@pytest.mark.parametrize("piece", [size(50, 1), 1000, 40_000])
def test_a_rate_is_held(piece: int) -> None:
    """Over twenty seconds, and over twenty more at another one."""
    throttle, now = Throttle(), 50.0
    for rate in (100_000, 300_000):
        moved, begun = 0, now
        while now < begun + 20:
            now += throttle.take(piece, rate, now)
            moved += piece
        assert moved == pytest.approx(20 * rate, rel=0.05)


def test_a_pause_earns_little() -> None:
    """A tenth of a second's worth."""
    throttle = Throttle()
    assert throttle.take(100, 1000, 100.0) == 0
    assert throttle.take(100, 1000, 100.0) == pytest.approx(0.1)
    assert throttle.take(100, 1000, 200.0) == 0


def test_without_a_rate_nobody_waits() -> None:
    """0 is no bound."""
    throttle = Throttle()
    assert throttle.take(1 << 40, 0, 0.0) == throttle.take(1 << 40, 0, 0.0) == 0
