"""Spans are a set of moments."""

from hypothesis import given
from hypothesis import strategies as st

from dwfs.diagnostics.intervals import IntervalSet

_SPANS = st.lists(
    st.tuples(st.integers(0, 30), st.integers(0, 30)).map(lambda ends: (min(ends), max(ends))), max_size=8
)


def _moments(spans: IntervalSet) -> set[int]:
    """Each stretch between two whole numbers, by where it begins."""
    return {at for began, ended in spans for at in range(int(began), int(ended))}


@given(_SPANS, _SPANS)
def test_they_are_taken_from_each_other_as_sets_are(some: list[tuple[int, int]], others: list[tuple[int, int]]) -> None:
    """What overlaps counts once."""
    left, right = IntervalSet(some), IntervalSet(others)
    assert _moments(left) == {at for began, ended in some for at in range(began, ended)}
    assert _moments(left.without(right)) == _moments(left) - _moments(right)
    assert left.seconds == len(_moments(left))
