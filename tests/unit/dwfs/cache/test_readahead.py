"""The detector: streams are foreseen, nothing else is, and what it names is bounded."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from dwd.model.limits import READ_BYTES_MAX
from dwd.model.units import GIB, KIB, MIB
from dwfs.cache.readahead import PIECE_BYTES, STREAM_BYTES_LEAST, WINDOW_BYTES_MAX, SequentialDetector, Span

_LENGTHS = st.sampled_from([4 * KIB, 100 * KIB, MIB])


def _read(pattern: SequentialDetector, start: int, length: int, size: int = GIB, room: int = GIB) -> list[Span]:
    pattern.follows(Span(start, start + length))
    return pattern.ahead(size, room)


def test_a_stream_is_asked_for_once_in_whole_pieces_to_its_end() -> None:
    """Not before it has lasted; then the window grows to its bound."""
    pattern, size = SequentialDetector(), 21 * MIB + 5
    asked = {start: _read(pattern, start, MIB, size) for start in range(0, size, MIB)}
    spans = [span for some in asked.values() for span in some]
    assert spans == [Span(at, min(at + PIECE_BYTES, size)) for at in range(STREAM_BYTES_LEAST, size, PIECE_BYTES)]
    leads = [some[-1].end - start - MIB for start, some in asked.items() if some]
    assert (leads[0], max(leads)) == (STREAM_BYTES_LEAST, WINDOW_BYTES_MAX)


def test_reads_at_random_backwards_or_far_apart_bring_nothing() -> None:
    """And each says that it ends the stream."""
    pattern = SequentialDetector()
    for place in (7, 90, 11, 13, 15, 17, 19, 50, 40, 30, 20, 10, 10, 10, 10, 10):
        assert not pattern.follows(Span(place * MIB, place * MIB + 4 * KIB))
        assert pattern.ahead(GIB, GIB) == []


def test_what_had_no_room_is_asked_for_later() -> None:
    """Unless it has been read by then."""
    pattern = SequentialDetector()
    assert not any(_read(pattern, start, MIB, room=PIECE_BYTES - 1) for start in range(0, 10 * MIB, MIB))
    assert _read(pattern, 10 * MIB, MIB, room=PIECE_BYTES) == [Span(12 * MIB, 14 * MIB)]


@given(
    st.lists(st.tuples(st.integers(0, 40 * MIB), _LENGTHS, st.sampled_from([0, KIB, MIB]), st.integers(1, 12))),
    st.integers(0, 64 * MIB),
    st.integers(0, 16 * MIB),
)
def test_what_is_named_is_bounded(runs: list[tuple[int, int, int, int]], size: int, room: int) -> None:
    """Whatever is read: ahead, in order, within the file and the room, and a window at most is not read yet."""
    pattern = SequentialDetector()
    waiting: list[Span] = []
    for first, length, gap, count in runs:
        for start in range(first, first + count * (length + gap), length + gap):
            follows = pattern.follows(Span(start, start + length))
            spans = pattern.ahead(size, room)
            waiting = [span for span in waiting if follows and span.start >= start + length] + spans
            assert all(start + length <= span.start < span.end <= size for span in spans)
            assert all(span.length <= READ_BYTES_MAX for span in spans)
            assert all(one.end <= other.start for one, other in pairwise(waiting))
            assert sum(span.length for span in spans) <= room
            assert sum(span.length for span in waiting) <= WINDOW_BYTES_MAX
