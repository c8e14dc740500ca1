"""The compactor: each plan runs at its own protection, and a failed plan does not block the others."""

from typing import cast

import pytest
import trio

from dwd.model.errors import SegmentLost
from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.segment import Segment
from dwd.statemachine.schema.commands import FileData, SetAttributes, SetPolicy, StoreData
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments, keep_syncing
from tests.unit.statemachine.volume import MIRROR, RS, Volume
from tests.unit.storage.maintenance.core.compaction import plan_compaction


def make_mostly_dead_segments(volume: Volume, count: int) -> list[tuple[InodeNumber, SegmentId]]:
    """Create segments with 20 live bytes each: 10 of a plain file and 10 of a file with its own policy."""
    made = []
    for i in range(count):
        plain, own = volume.make(b"plain%d" % i).number, volume.make(b"own%d" % i).number
        volume.do(SetPolicy(own, RS))
        segment = volume.segment(b"0123456789" * 10)
        volume.do(StoreData(segment, (FileData(plain, ((0, 10, 0),)), FileData(own, ((0, 10, 10),)))))
        made.append((plain, segment.id))
    return made


async def run_for(compactor: Compactor, seconds: float) -> None:
    """Run the compactor for the given time."""
    with trio.move_on_after(seconds):
        await compactor.run()


async def test_compaction_groups_data_by_protection(autojump_clock: trio.testing.MockClock) -> None:
    """Live extents and inline data are packed into segments with the protection that their files require."""
    volume = Volume()
    old = make_mostly_dead_segments(volume, 3)
    for wanted, name in ((None, b"a"), (RS, b"b")):
        number = volume.make(name).number
        volume.do(SetPolicy(number, wanted))
        volume.write(number, 0, b"inline", inline=True)
    segments = MemorySegments(volume, MIRROR)
    compactor = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments), collector=None)
    await run_for(compactor, 60)
    assert sorted(segments.wanted, key=lambda p: p.m) == [MIRROR, MIRROR, RS, RS]
    assert not {segment.id for segment in volume.state.segments(b"S")} & {segment for _, segment in old}
    assert volume.state.volume.inline_bytes == 0
    assert {volume.read(number) for number, _ in old} == {b"0123456789"}
    volume.check()


async def test_a_deferred_round_copies_nothing(autojump_clock) -> None:
    volume = Volume()
    make_mostly_dead_segments(volume, 3)
    segments = MemorySegments(volume, MIRROR)
    await run_for(Compactor(DirectMetadata(volume), segments, lambda: True, collector=None), 10)
    assert segments.wanted == []


async def test_a_lost_segment_does_not_block_compaction_of_others(autojump_clock: trio.testing.MockClock) -> None:
    """Unreadable extents stay in place. Extents in the same plan and in later plans are still compacted."""
    volume = Volume()
    old = make_mostly_dead_segments(volume, 3)
    lost = old[0][1]
    segments = MemorySegments(volume, MIRROR)
    segments.lost.add(lost)
    await run_for(Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments), collector=None), 60)
    assert {segment.id for segment in volume.state.segments(b"S")} & {segment for _, segment in old} == {lost}
    assert segments.wanted == [MIRROR, RS]
    volume.check()


async def test_a_plan_with_no_readable_extent_writes_no_segment() -> None:
    volume = Volume()
    ((_, lost),) = make_mostly_dead_segments(volume, 1)
    segments = MemorySegments(volume, MIRROR)
    segments.lost.add(lost)
    compactor = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments), collector=None)
    plan, _ = plan_compaction(volume.state, SegmentId(0), MIRROR)
    assert plan.moves
    assert await compactor.perform(plan) == 0
    assert segments.wanted == []


class CorruptSegments(MemorySegments):
    """Segments that count their reads and can have one unrecoverable byte."""

    reads = 0
    corrupt_offset = -1

    async def read(self, segment: Segment, at: int, length: int) -> bytes:
        """Return the stored bytes, unless the range includes the corrupt byte."""
        self.reads += 1
        if at <= self.corrupt_offset < at + length:
            raise SegmentLost(f"byte {self.corrupt_offset}")
        return await super().read(segment, at, length)


@pytest.mark.parametrize(("corrupt_offset", "moved", "reads"), [(-1, 20, 1), (45, 20, 21), (65, 19, 21)])
async def test_small_extents_are_fetched_in_one_read(corrupt_offset: int, moved: int, reads: int) -> None:
    """Corruption between extents does not stop any from moving. Corruption within an extent stops only that one."""
    volume, content = Volume(), bytes(range(200)) * 3
    number = volume.make(b"written at random").number
    pieces = tuple((offset, 10, offset) for offset in range(0, len(content), 10))
    volume.do(StoreData(volume.segment(content), (FileData(number, pieces),)))
    for offset in range(10, len(content), 30):
        volume.write(number, offset, b"." * 20, inline=True)
    before = volume.read(number)
    segments = CorruptSegments(volume, MIRROR)
    segments.corrupt_offset = corrupt_offset
    compactor = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments), collector=None)
    plan, _ = plan_compaction(volume.state, SegmentId(0), MIRROR)
    assert (await compactor.perform(plan), segments.reads) == (moved, reads)
    assert volume.read(number) == before
    volume.check()


async def test_compaction_yields_to_syncs_for_a_limited_time(autojump_clock: trio.testing.MockClock) -> None:
    """After that it runs despite ongoing syncs. Later compactions yield again."""
    volume = Volume()
    metadata, segments = DirectMetadata(volume), MemorySegments(volume, MIRROR)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Compactor(cast("Metadata", metadata), cast("Segments", segments), collector=None).run)
        nursery.start_soon(keep_syncing, metadata.haste)
        for name in (b"first", b"second"):
            segment = volume.segment(bytes(100))
            volume.do(StoreData(segment, (FileData(volume.make(name).number, ((0, 10, 0),)),)))
            await trio.sleep(15)
            assert volume.state.find_segment(segment.id) is not None
            await trio.sleep(9)
            assert volume.state.find_segment(segment.id) is None
        nursery.cancel_scope.cancel()


async def test_a_stream_of_inline_writes_creates_no_tiny_segments(autojump_clock: trio.testing.MockClock) -> None:
    """Data that arrives while a segment is being written waits for the next round."""
    volume = Volume()
    number = volume.make(b"log").number
    volume.write(number, 0, b"first", inline=True)
    metadata, segments = DirectMetadata(volume), MemorySegments(volume, MIRROR)

    class CompactorWithConcurrentWrites(Compactor):
        async def perform(self, plan: CompactionPlan) -> int:
            moved = await super().perform(plan)
            volume.write(number, 10 * self.segments_written, b"more", inline=True)
            return moved

    await run_for(
        CompactorWithConcurrentWrites(cast("Metadata", metadata), cast("Segments", segments), collector=None), 10
    )
    assert len(segments.wanted) == 1


async def test_a_segment_is_compacted_when_its_data_dies_and_not_when_the_scan_arrives(autojump_clock) -> None:
    volume = Volume()
    number = volume.make(b"file").number
    for index in range(3000):
        volume.write(number, 10 * index, bytes(10))
    volume.do(SetAttributes(number, size=29_991))
    last = max(volume.written)
    await run_for(Compactor(DirectMetadata(volume), MemorySegments(volume, MIRROR), collector=None), 2)
    assert volume.state.find_segment(last) is None
    volume.check()
