"""The interval map, checked against a bytearray."""

from itertools import pairwise
from typing import NamedTuple

from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.units import KIB
from dwfs.cache.ranges import GROWN_BYTES_MAX, Ranges
from tests.harness.sizes import size

_SIZE = 400
_OFFSETS = st.integers(0, _SIZE - 1)
_BYTES = st.binary(min_size=1, max_size=90)
_NO_BYTES = st.just(b"")


class Step(NamedTuple):
    """One operation on the ranges; unused fields are ignored."""

    kind: str
    first: int
    second: int
    data: bytes


_STEPS = st.one_of(
    st.builds(Step, st.just("write"), _OFFSETS, st.just(0), _BYTES),
    st.builds(Step, st.just("write"), _OFFSETS, st.just(0), _BYTES),
    st.builds(Step, st.just("remove"), _OFFSETS, st.integers(0, 120), _NO_BYTES),
    st.builds(Step, st.just("truncate"), _OFFSETS, st.just(0), _NO_BYTES),
    st.builds(Step, st.just("take"), st.integers(0, 120), st.integers(1, 4), _NO_BYTES),
)


class Oracle:
    """The expected bytes, by offset."""

    def __init__(self) -> None:
        self.bytes: dict[int, int] = {}

    def step(self, ranges: Ranges, step: Step) -> None:
        if step.kind == "write":
            ranges.write(step.first, step.data)
            self.bytes.update(enumerate(step.data, step.first))
        elif step.kind == "remove":
            ranges.remove(step.first, step.first + step.second)
            self._drop(step.first, step.first + step.second)
        elif step.kind == "truncate":
            ranges.truncate(step.first)
            self._drop(step.first, 10 * _SIZE)
        else:
            self._take(ranges, step)

    def _take(self, ranges: Ranges, step: Step) -> None:
        taken = ranges.take(step.first, step.second)
        assert len(taken) <= step.second
        assert sum(piece.length for piece in taken) <= step.first
        for piece in taken:
            assert dict(enumerate(piece.view(), piece.start)).items() <= self.bytes.items()
            self._drop(piece.start, piece.end)

    def _drop(self, start: int, end: int) -> None:
        self.bytes = {at: byte for at, byte in self.bytes.items() if not start <= at < end}

    def check(self, ranges: Ranges) -> None:
        pieces = list(ranges)
        assert all(a.end <= b.start for a, b in pairwise(pieces))
        assert {p.start + at: byte for p in pieces for at, byte in enumerate(p.view())} == self.bytes
        assert ranges.bytes == len(self.bytes)
        assert ranges.end == max(self.bytes, default=-1) + 1


@settings(max_examples=size(50, 150))
@given(st.lists(_STEPS, max_size=25), _OFFSETS, st.integers(0, 100))
def test_ranges_hold_the_latest_bytes(steps: list[Step], offset: int, length: int) -> None:
    """After any writes, removals and takes, each byte is stored once and has its latest value."""
    ranges, oracle = Ranges(), Oracle()
    for step in steps:
        oracle.step(ranges, step)
        oracle.check(ranges)
    target = bytearray(b"\xee" * length)
    ranges.overlay(target, offset)
    assert list(target) == [oracle.bytes.get(offset + at, 0xEE) for at in range(length)]
    offsets = range(offset, offset + length)
    assert ranges.covers(offset, offset + length) == all(at in oracle.bytes for at in offsets)
    assert ranges.overlaps(offset, offset + length) == any(at in oracle.bytes for at in offsets)


def test_taken_bytes_do_not_change() -> None:
    """Bytes that are being sent are unaffected by later writes."""
    ranges = Ranges()
    for at in range(8):
        ranges.write(at * 4, b"abcd")
    first, *_ = taken = ranges.take(10, 100)
    views = [piece.view() for piece in taken]
    ranges.write(0, b"X" * 8)
    ranges.write(32, b"efgh")
    ranges.write(10, b"Y" * 4)
    assert b"".join(views) == b"abcdabcdab"
    assert first.start == 0


def test_small_sequential_writes_are_merged() -> None:
    """Byte-by-byte writes do not cost an object per byte, and a piece stays within its size limit."""
    ranges = Ranges()
    for at in range(1000):
        ranges.write(at, b"x")
    assert len(ranges) == 1
    for at in range(0, 3 * GROWN_BYTES_MAX, 4 * KIB):
        ranges.write(at, b"y" * 4 * KIB)
    assert len(ranges) == 3


def test_large_writes_are_not_copied() -> None:
    """A large buffer is kept by reference, even if a small part is overwritten."""
    ranges = Ranges()
    data = bytes(256 * KIB)
    ranges.write(0, data)
    ranges.write(128 * KIB, b"x")
    assert next(iter(ranges)).data is data


def test_a_small_remainder_does_not_pin_a_large_buffer() -> None:
    ranges = Ranges()
    ranges.write(0, bytes(256 * KIB))
    ranges.write(10, bytes(256 * KIB))
    assert len(next(iter(ranges)).data) == 10


def test_pieces_that_overlap_a_write_in_flight_are_not_taken() -> None:
    ranges, busy = Ranges(), Ranges()
    ranges.write(0, b"aaaa")
    ranges.write(10, b"bbbb")
    busy.write(12, b"c")
    assert [piece.start for piece in ranges.take(100, 100, [busy])] == [0]
    assert [piece.start for piece in ranges] == [10]
