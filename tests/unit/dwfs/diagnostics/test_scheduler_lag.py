"""Who waits for a core is told apart from who is busy."""

import os

import pytest

from dwfs.diagnostics.scheduler_lag import SchedulerLagMonitor, is_starved, turns_of
from dwfs.diagnostics.slow_ops import LARGE_ENTRIES, SlowOpHistory, listed

_MS = 1_000_000


def test_only_who_waits_longer_than_it_runs_is_starved() -> None:
    """A short wait is no news."""
    assert is_starved((5, 5), (5 + 60 * _MS, 5 + 90 * _MS))
    assert not is_starved((5, 5), (5 + 90 * _MS, 5 + 60 * _MS))
    assert not is_starved((0, 0), (0, 40 * _MS))
    assert not is_starved((10, 90 * _MS), (0, 0))  # it has ended


def test_looks_that_follow_each_other_make_one_stretch() -> None:
    """Of the daemon, too; and how late a look was is kept."""
    lately, turns = SlowOpHistory(), iter([(0, 0), (0, 100 * _MS), (0, 200 * _MS), (0, 200 * _MS)])
    lateness = SchedulerLagMonitor(lately, lambda: 5, lambda pid: next(turns) if pid == 5 else (0, 0))
    for late in (0.0, 0.3, 0.0, 0.0):
        lateness.came(late)
    (starved,) = lately.starved()
    assert starved.ended > starved.began
    (was_late,) = lately.late()
    assert was_late.ended - was_late.began == pytest.approx(0.3)


def test_the_kernel_counts_turns() -> None:
    """This process has had one; nobody else is known by a number that cannot be."""
    assert turns_of(os.getpid())[0] > 0
    assert turns_of(2**30) == (0, 0)


def test_large_directories_are_noted_while_they_are_listed() -> None:
    """Pages that are slow each stand among slow operations."""
    lately = SlowOpHistory()
    assert lately.lists(7, LARGE_ENTRIES - 1, os.getpid()) is None
    listing = lately.lists(8, LARGE_ENTRIES, os.getpid())
    assert listing is not None
    listed(listing, listing.ended)
    assert 0 < listing.seconds == listing.quick < 0.005
    (told,) = lately.listings()
    assert (told.number, told.pid) == (8, os.getpid())
    listed(listing, listing.ended - 1.0)
    assert told.quick < 0.005
    assert told.seconds > 1.0
