"""Clocks that do not agree: said, and how far."""

from dwd.cluster.clock_skew import ClockSkewMonitor
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import Command, OpenEpoch
from dwd.statemachine.schema.outcomes import Done

NOW = 1_000_000 * NS_PER_S


class Fixed:
    """A clock that stands."""

    def now_ns(self) -> int:
        """The same."""
        return NOW


def said(ahead_s: float) -> tuple[str, ...]:
    """What is said after a command whose time is so far ahead of ours."""
    watch = ClockSkewMonitor(Fixed())
    watch.applied(Command(NOW + round(ahead_s * NS_PER_S), OpenEpoch()), Done())
    return watch.problems()


def test_clocks_that_agree() -> None:
    """Nothing is said before anything is known, nor of what is late by its way."""
    assert ClockSkewMonitor(Fixed()).problems() == ()
    assert said(0) == said(-59) == said(59) == ()


def test_clock_two_hours_off() -> None:
    """It is said which way."""
    assert "7200 s behind" in said(7200)[0]
    assert "7200 s ahead of" in said(-7200)[0]


def test_it_is_over_when_they_agree_again() -> None:
    """The last command counts."""
    watch = ClockSkewMonitor(Fixed())
    watch.applied(Command(0, OpenEpoch()), Done())
    assert watch.problems()
    watch.applied(Command(NOW, OpenEpoch()), Done())
    assert watch.problems() == ()
