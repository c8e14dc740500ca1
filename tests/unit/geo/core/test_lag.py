"""Figures of a link."""

from dwd.geo.core.lag import LinkProbes, Staleness
from dwd.model.ids import LogIndex


def test_a_region_that_is_never_even_is_not_ever_more_stale() -> None:
    """Under a steady load something is always on its way; what counts is how old that is."""
    staleness = Staleness(0.0)
    for second in range(1, 100):
        staleness.told(LogIndex(second), second)
        staleness.reached(LogIndex(second - 1))
        assert staleness.since == second - 1


def test_round_trip_and_loss() -> None:
    """Of the last twenty."""
    probes = LinkProbes()
    assert (probes.round_trip_s, probes.loss) == (0, 0)
    for seconds in (0.01, None, *[0.3, 0.08, None, 0.09] * 5):
        probes.note(seconds)
    assert (probes.round_trip_s, probes.loss) == (0.08, 0.25)


def test_a_link_that_works_one_way() -> None:
    """A call from before the link broke says nothing."""
    probes, said = LinkProbes(), []
    for calls, seconds in ((True, 0.1), (True, None), (True, None), (False, None), (True, 0.1)):
        if calls:
            probes.called()
        probes.note(seconds)
        said.append(probes.is_one_way)
    assert said == [False, False, True, False, False]
