"""The write buffer, checked against a model of a daemon that completes writes in any order."""

from typing import NamedTuple

from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.protection import Protection
from dwd.model.units import KIB, MIB
from dwfs.cache.dirty import InflightWrite, WriteBuffer, shipment
from tests.harness.sizes import size

ONE = InodeNumber(1)
TWO = InodeNumber(2)


def inode(number: InodeNumber, *, size: int = 0, mtime: int = 0) -> Inode:
    """Return a stored file's inode."""
    return Inode(LogIndex(1), number, 0o100644, 1, 0, 0, atime=0, mtime=mtime, ctime=0, size=size)


def stored_bytes(batch: InflightWrite) -> dict[int, dict[int, int]]:
    """Return the bytes that a Store of this write puts into each file, by offset."""
    files, payload = shipment(batch)
    raw = b"".join(payload)
    applied: dict[int, dict[int, int]] = {}
    for data in files:
        into = applied.setdefault(data.number, {})
        for offset, length, at in data.ranges:
            into.update(enumerate(raw[at : at + length], offset))
        for offset, piece in data.inline:
            into.update(enumerate(piece, offset))
    return applied


class World:
    """A mount's write buffer, the daemon's files, and the bytes that applications must read."""

    def __init__(self) -> None:
        self.dirty = WriteBuffer()
        self.stored: dict[int, dict[int, int]] = {1: {}, 2: {}}
        self.expected: dict[int, dict[int, int]] = {1: {}, 2: {}}
        self.in_flight: list[InflightWrite] = []

    def step(self, step: "Step") -> None:
        if step.kind == "write":
            self.write(step.number, step.offset, step.data)
        elif step.kind == "start":
            self.start(step.number)
        else:
            self.complete(step.number)

    def write(self, number: int, offset: int, data: bytes) -> None:
        self.dirty.write(InodeNumber(number), offset, data, now=0.0, mtime=1)
        self.expected[number].update(enumerate(data, offset))

    def start(self, number: int) -> None:
        file = self.dirty.get(InodeNumber(number))
        batch = self.dirty.plan() if number == 1 or file is None else self.dirty.plan_file(file)
        if batch is not None:
            self.in_flight.append(batch)

    def complete(self, which: int) -> None:
        if self.in_flight:
            batch = self.in_flight.pop(which % len(self.in_flight))
            for number, applied in stored_bytes(batch).items():
                self.stored[number].update(applied)
            self.dirty.complete(batch, [])

    def check(self) -> None:
        for number, expected in self.expected.items():
            shown = bytearray(300)
            for at, byte in self.stored[number].items():
                shown[at] = byte
            file = self.dirty.get(InodeNumber(number))
            if file is not None:
                file.overlay(shown, 0)
            assert {at: shown[at] for at in expected} == expected
        assert self.dirty.unstored_bytes == sum(file.bytes for file in self.dirty)


class Step(NamedTuple):
    """One step of the model test; unused fields are ignored."""

    kind: str
    number: int
    offset: int
    data: bytes


_WRITES = st.builds(Step, st.just("write"), st.integers(1, 2), st.integers(0, 200), st.binary(min_size=1, max_size=60))
_STEPS = st.one_of(
    _WRITES,
    _WRITES,
    st.builds(Step, st.just("start"), st.integers(1, 2), st.just(0), st.just(b"")),
    st.builds(Step, st.just("land"), st.integers(0, 5), st.just(0), st.just(b"")),
)


@settings(max_examples=size(50, 150))
@given(st.lists(_STEPS, max_size=30))
def test_reads_see_the_latest_bytes_in_any_completion_order(steps: list[Step]) -> None:
    world = World()
    for step in steps:
        world.step(step)
        world.check()
    while len(world.dirty):
        world.start(1)
        world.complete(0)
        world.check()
    assert world.dirty.weight == 0
    assert world.dirty.unstored_bytes == 0


def test_a_write_is_at_most_one_segment() -> None:
    """18 MiB take three writes, and the first two are full segments."""
    dirty = WriteBuffer()
    for at in range(18):
        dirty.write(ONE, at * MIB, bytes(MIB), now=0.0, mtime=1)
    batches = [dirty.plan(), dirty.plan(), dirty.plan()]
    assert [batch and batch.bytes for batch in batches] == [SEGMENT_BYTES_MAX, SEGMENT_BYTES_MAX, 2 * MIB]
    assert dirty.plan() is None


def test_adjacent_ranges_are_merged() -> None:
    """A file written sequentially is one extent, however it was buffered."""
    dirty = WriteBuffer()
    for at in range(0, MIB, 4 * KIB):
        dirty.write(ONE, at, bytes(4 * KIB), now=0.0, mtime=1)
    batch = dirty.plan()
    assert batch is not None
    files, payload = shipment(batch)
    assert files[0].ranges == ((0, MIB, 0),)
    assert sum(map(len, payload)) == MIB


def test_small_files_share_one_inline_write() -> None:
    """They are sent in one message, without a segment."""
    dirty = WriteBuffer()
    dirty.write(ONE, 5, b"one", now=0.0, mtime=7)
    dirty.write(TWO, 0, b"two", now=0.0, mtime=8)
    batch = dirty.plan()
    assert batch is not None
    files, payload = shipment(batch)
    assert [(data.number, data.inline, data.mtime) for data in files] == [
        (1, ((5, b"one"),), 7),
        (2, ((0, b"two"),), 8),
    ]
    assert payload == []


def test_a_write_has_a_bounded_number_of_ranges() -> None:
    """The remaining ranges go in the next write."""
    dirty = WriteBuffer()
    for at in range(SEGMENT_RANGES_MAX + 10):
        dirty.write(ONE, 2 * at, b"x", now=0.0, mtime=1)
    first, second = dirty.plan(), dirty.plan()
    assert first is not None
    assert second is not None
    assert (first.bytes, second.bytes) == (SEGMENT_RANGES_MAX, 10)


def test_payload_has_few_buffers() -> None:
    """Pieces of 4 KiB are joined, so that one gathering write can take them."""
    dirty = WriteBuffer()
    for at in range(1000):
        dirty.write(ONE, at * 8 * KIB, bytes(4 * KIB), now=0.0, mtime=1)
    batch = dirty.plan()
    assert batch is not None
    assert batch.bytes > INLINE_BYTES_MAX
    assert len(shipment(batch)[1]) < 100


def test_bytes_beyond_a_truncation_are_not_sent() -> None:
    dirty = WriteBuffer()
    dirty.write(ONE, 0, b"0123456789", now=0.0, mtime=1)
    dirty.truncate(ONE, 4)
    batch = dirty.plan()
    assert batch is not None
    assert shipment(batch)[0][0].inline == ((0, b"0123"),)


def test_an_explicit_mtime_overrides_a_pending_one() -> None:
    """After utimens, no write carries the mtime of an earlier one."""
    dirty = WriteBuffer()
    dirty.write(ONE, 0, b"x", now=0.0, mtime=5)
    dirty.discard_times(ONE, atime=False, mtime=True)
    batch = dirty.plan()
    assert batch is not None
    assert shipment(batch)[0][0].mtime is None


def test_an_mtime_overwritten_by_an_earlier_write_is_resent() -> None:
    """Writes may complete in any order, and the latest mtime must win."""
    dirty = WriteBuffer()
    dirty.write(ONE, 0, b"x", now=0.0, mtime=5)
    first = dirty.plan()
    dirty.write(ONE, 10, b"y", now=0.0, mtime=9)
    second = dirty.plan()
    assert first is not None
    assert second is not None
    dirty.complete(second, [inode(ONE, mtime=9)])
    dirty.complete(first, [inode(ONE, mtime=5)])
    again = dirty.plan()
    assert again is not None
    assert shipment(again)[0][0].mtime == 9


def test_a_file_that_is_held_is_not_planned() -> None:
    """An fsync sends its own file, while other files are flushed as usual."""
    dirty = WriteBuffer()
    dirty.write(ONE, 0, b"x", now=0.0, mtime=1)
    dirty.write(TWO, 0, b"y", now=0.0, mtime=1)
    held = dirty.hold(ONE)
    batch = dirty.plan()
    assert batch is not None
    assert [write.file.number for write in batch.writes] == [TWO]
    assert held is not None
    dirty.release_hold(held)
    assert dirty.plan() is not None


def test_forgetting_a_file_frees_its_dirty_bytes() -> None:
    dirty = WriteBuffer()
    dirty.write(ONE, 0, bytes(MIB), now=0.0, mtime=1)
    dirty.forget(ONE)
    assert (len(dirty), dirty.weight, dirty.waiting_bytes) == (0, 0, 0)


def test_a_write_has_only_one_protection() -> None:
    """Files with different protections never share a segment. Pending timestamps can join any write."""
    dirty, other = WriteBuffer(), Protection(4, 2)
    dirty.touch(InodeNumber(9), atime=1)
    for number, protection in enumerate((None, other, None, other), 1):
        dirty.write(InodeNumber(number), 0, b"bytes", now=0.0, mtime=1, protection=protection)
    dirty.touch(InodeNumber(10), atime=1)
    planned = []
    while (batch := dirty.plan()) is not None:
        planned.append([write.file.number for write in batch.writes])
    assert planned == [[9, 1, 3, 10], [2, 4]]


def test_the_latest_protection_applies_to_all_dirty_bytes_of_a_file() -> None:
    dirty = WriteBuffer()
    dirty.write(ONE, 0, b"x", now=0.0, mtime=1)
    dirty.write(TWO, 0, b"y", now=0.0, mtime=1, protection=Protection(1, 1))
    dirty.write(ONE, 9, b"z", now=0.0, mtime=1, protection=Protection(1, 1))
    batch = dirty.plan()
    assert batch is not None
    assert [write.file.number for write in batch.writes] == [ONE, TWO]
