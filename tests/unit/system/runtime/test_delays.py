"""Delays records recent waits and those still in progress."""

from itertools import count

import pytest

from dwd.system.runtime.delays import DELAY_S_MIN, DELAYS_MAX, Delays

_NOW = 100.0


@pytest.fixture(autouse=True)
def _fake_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dwd.system.runtime.delays.monotonic", count(_NOW, 1e-6).__next__)


def test_only_the_most_recent_slow_waits_are_kept() -> None:
    """Fast waits are not recorded."""
    delays = Delays()
    delays.note("log", DELAY_S_MIN / 2)
    with delays.during("brick", "3"):
        pass
    assert delays.since(0) == ()
    assert delays.complete_since == 0
    delays.note("node", 1.0, "2")
    for seconds in range(DELAYS_MAX + 5):
        delays.note("log", 1.0 + seconds)
    kept = [delay for delay in delays.since(0) if delay.place == "log"]
    assert len(delays.since(0)) == DELAYS_MAX + 1  # delays of other kinds are not evicted
    assert delays.complete_since == kept[0].ended
    assert (len(kept), kept[0].seconds, kept[-1].seconds) == (DELAYS_MAX, 6.0, DELAYS_MAX + 5.0)
    assert delays.since(_NOW + 1) == ()


def test_a_wait_in_progress_is_reported() -> None:
    """A hung disk has no completed wait to report."""
    delays = Delays()
    wait = delays.during("brick", "3")
    with wait:
        delays._in_progress[wait] -= 2.0
        (reported,) = delays.since(_NOW + 1)
        assert (reported.place, reported.subject) == ("brick", "3")
        assert 2.0 <= reported.seconds < 3.0
    (ended,) = delays.since(0)
    assert ended.seconds >= 2.0
