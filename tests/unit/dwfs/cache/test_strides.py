"""The detector: records at a constant distance are foreseen, nothing else is, and what it names is bounded."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.model.limits import READ_BYTES_MAX
from dwd.model.units import GIB, KIB, MIB, round_up
from dwfs.cache.blocks import BLOCK_BYTES, SMALL_BYTES_MAX
from dwfs.cache.readahead import WINDOW_BYTES_MAX, Span
from dwfs.cache.strides import PAGE_BYTES, RECORDS_MAX, STEPS_LEAST, StrideDetector

_RECORD = 64 * KIB


def _read(
    stride: StrideDetector, start: int, length: int = _RECORD, size: int = GIB, room: int = GIB
) -> dict[int, Span]:
    stride.follows(Span(start, start + length))
    return stride.ahead(size, room)


@pytest.mark.parametrize("order", [1, -1])
def test_each_record_is_named_once_to_the_end_of_the_file(order: int) -> None:
    """Not before the stride has lasted, and just as it will be asked for."""
    stride, starts = StrideDetector(), range(0, 40 * MIB, MIB)[::order]
    named = [record for start in starts for record in _read(stride, start, size=40 * MIB).items()]
    wanted = [(number, Span(start, start + _RECORD)) for number, start in enumerate(starts, 1)]
    assert named == wanted[STEPS_LEAST + 1 :]


@pytest.mark.parametrize(("step", "most"), [(MIB, RECORDS_MAX), (-MIB, RECORDS_MAX), (200 * KIB, 1), (-_RECORD, 1)])
def test_near_records_are_named_singly(step: int, most: int) -> None:
    """The daemon fetches their shard."""
    stride = StrideDetector()
    leads = [max(_read(stride, 100 * MIB + turn * step), default=0) - stride.reads for turn in range(50)]
    assert max(leads) == most


def test_reads_at_random_in_a_row_or_in_one_place_bring_nothing() -> None:
    """Nor do records of changing lengths."""
    chance = random.Random(1)
    for reads in (
        [(chance.randrange(GIB // PAGE_BYTES) * PAGE_BYTES, _RECORD) for _ in range(10_000)],
        [(start, _RECORD) for start in range(0, 10 * MIB, _RECORD)],
        [(start, _RECORD) for start in range(0, 10 * MIB, 2 * _RECORD)],
        [(MIB, PAGE_BYTES)] * 20,
        [(turn * MIB, _RECORD << turn % 2) for turn in range(20)],
    ):
        stride = StrideDetector()
        assert not any(_read(stride, start, length) for start, length in reads)


def test_what_had_no_room_is_named_later() -> None:
    """Unless it has been read by then."""
    stride = StrideDetector()
    assert not any(_read(stride, start, room=_RECORD - 1) for start in range(0, 10 * MIB, MIB))
    assert _read(stride, 10 * MIB, room=_RECORD) == {12: Span(11 * MIB, 11 * MIB + _RECORD)}


@given(st.integers(0, MIB), st.integers(1, 200_000), st.integers(80 * KIB, 3 * MIB), st.sampled_from([1, -1]))
def test_records_that_do_not_lie_on_pages_are_foreseen_too(first: int, length: int, gap: int, order: int) -> None:
    """The kernel asks for their pages. Only those are missed that were named before the steps were seen to waver."""
    stride, missed = StrideDetector(), 0
    named: dict[int, Span] = {}
    for start in range(first, first + 100 * (length + gap), length + gap)[::order]:
        read = Span(start - start % PAGE_BYTES, round_up(start + length, PAGE_BYTES))
        named |= _read(stride, read.start, read.length)
        record = named.get(stride.reads, Span(0, 0))
        missed += not record.start <= read.start < read.end <= record.end
        if length <= SMALL_BYTES_MAX - PAGE_BYTES:  # small, however it lies on its pages
            assert record.start % BLOCK_BYTES == record.end % BLOCK_BYTES == 0
    assert missed <= STEPS_LEAST + 1 + RECORDS_MAX


@given(
    st.lists(
        st.tuples(
            st.integers(0, 100 * MIB),
            st.sampled_from([4 * KIB, 100 * KIB, MIB, 2 * MIB]),
            st.integers(-3 * MIB, 3 * MIB),
            st.lists(st.sampled_from([0, 0, PAGE_BYTES]), max_size=30),
        )
    ),
    st.integers(0, 100 * MIB),
    st.integers(0, 16 * MIB),
)
def test_what_is_named_is_bounded(runs: list[tuple[int, int, int, list[int]]], size: int, room: int) -> None:
    """Whatever is read: within the file and the room, nothing twice, and no more waits than half of what was read."""
    stride, steps = StrideDetector(), 0
    waiting: dict[int, Span] = {}
    for first, length, step, offs in runs:
        for turn, off in enumerate(offs):
            start = abs(first + turn * step + off)
            if not stride.follows(Span(start, start + length)):
                waiting, steps = {}, 0
            steps += 1
            waiting.pop(stride.reads, None)
            records = stride.ahead(size, room)
            assert all(number > stride.reads and number not in waiting for number in records)
            assert all(0 <= span.start < span.end <= size for span in records.values())
            assert all(span.length <= READ_BYTES_MAX for span in records.values())
            assert sum(span.length for span in records.values()) <= room
            waiting |= records
            assert len(waiting) <= min(RECORDS_MAX, steps // 2)
            assert sum(span.length for span in waiting.values()) <= WINDOW_BYTES_MAX
