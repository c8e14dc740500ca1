"""Histories conflict exactly when neither can be a prefix of the other."""

import msgspec
import pytest

from dwd.model.log_history import MARKS_MAX, LogHistory, TermMark

FIRST, SECOND = TermMark(1, 111, term=1, start=1), TermMark(2, 222, term=3, start=50)
ORIGINAL = LogHistory((FIRST, SECOND), 100, 3)


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        (LogHistory(), False),
        (LogHistory((FIRST,), 49, 2), False),
        (LogHistory((FIRST,), 50, 3), False),  # it has yet to apply the mark
        (LogHistory((FIRST,), 50, 0), False),
        (LogHistory((SECOND,), 200, 4), False),
        (LogHistory((SECOND, TermMark(3, 333, term=4, start=101)), 200, 4), False),
        (LogHistory((SECOND, TermMark(3, 333, term=4, start=100)), 200, 4), True),
        (LogHistory((FIRST, TermMark(2, 999, term=3, start=50)), 100, 3), True),
        (LogHistory((FIRST,), 50, 1), True),
        (LogHistory((FIRST,), 200, 3), True),
    ],
)
def test_only_separately_continued_logs_conflict(other, conflicts):
    assert ORIGINAL.conflicts_with(other) == other.conflicts_with(ORIGINAL) == conflicts


def test_a_merged_history_keeps_the_newest_marks_and_fits_into_a_handshake():
    history, large = LogHistory(), 1 << 61
    for number in range(large, large + 2 * MARKS_MAX):
        history = history.merged(LogHistory((TermMark(number, number, number, number),), number, number))
    assert (len(history.marks), history.number) == (MARKS_MAX, number)
    assert len(msgspec.msgpack.encode(history)) < 3900
