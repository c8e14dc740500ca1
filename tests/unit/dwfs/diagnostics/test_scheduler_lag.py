"""Telling CPU starvation from being busy."""

import os
from itertools import count

import pytest

from dwfs.diagnostics.scheduler_lag import SchedulerLagMonitor, is_starved, scheduler_times
from dwfs.diagnostics.slow_ops import LARGE_ENTRIES, SlowOpHistory, listed

_MS = 1_000_000


def test_a_process_is_starved_only_if_it_waits_longer_than_it_runs() -> None:
    """A short wait is ignored."""
    assert is_starved((5, 5), (5 + 60 * _MS, 5 + 90 * _MS))
    assert not is_starved((5, 5), (5 + 90 * _MS, 5 + 60 * _MS))
    assert not is_starved((0, 0), (0, 40 * _MS))
    assert not is_starved((10, 90 * _MS), (0, 0))  # the process has exited


def test_consecutive_starved_samples_merge_into_one_interval() -> None:
    """The daemon is sampled too, and the lateness of each sample is recorded."""
    history, times = SlowOpHistory(), iter([(0, 0), (0, 100 * _MS), (0, 200 * _MS), (0, 200 * _MS)])
    monitor = SchedulerLagMonitor(history, lambda: 5, lambda pid: next(times) if pid == 5 else (0, 0))
    for late in (0.0, 0.3, 0.0, 0.0):
        monitor.record_tick(late)
    (starved,) = history.starved()
    assert starved.ended > starved.began
    (was_late,) = history.late()
    assert was_late.ended - was_late.began == pytest.approx(0.3)


def test_scheduler_times_are_read_from_the_kernel() -> None:
    """A PID that does not exist gives zeros."""
    assert scheduler_times(os.getpid())[0] > 0
    assert scheduler_times(2**30) == (0, 0)


def test_listings_of_large_directories_are_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow page does not count as quick time, because it is recorded as a slow operation."""
    monkeypatch.setattr("dwfs.diagnostics.slow_ops.monotonic", count(100, 0.0001).__next__)
    history = SlowOpHistory()
    assert history.lists(7, LARGE_ENTRIES - 1, os.getpid()) is None
    listing = history.lists(8, LARGE_ENTRIES, os.getpid())
    assert listing is not None
    listed(listing, listing.ended)
    assert 0 < listing.seconds == listing.quick < 0.005
    (recorded,) = history.listings()
    assert (recorded.number, recorded.pid) == (8, os.getpid())
    listed(listing, listing.ended - 1.0)
    assert recorded.quick < 0.005
    assert recorded.seconds > 1.0
