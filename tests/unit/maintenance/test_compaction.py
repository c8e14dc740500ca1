"""The repacker: plans are performed at their protection, and one that fails does not hold up the others."""

from typing import cast

import pytest
import trio

from dwd.maintenance.compaction import Compactor
from dwd.maintenance.core.compaction_plan import CompactionPlan
from dwd.metadata.metadata import Metadata
from dwd.model.errors import SegmentLost
from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.segment import Segment
from dwd.segments.segments import Segments
from dwd.statemachine.schema.commands import FileData, SetPolicy, StoreData
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments, keep_syncing
from tests.unit.maintenance.core.compaction import plan_compaction
from tests.unit.statemachine.volume import MIRROR, RS, Volume


def mostly_dead(volume: Volume, count: int) -> list[tuple[InodeNumber, SegmentId]]:
    """Files of which 20 bytes live, 10 of them with a policy's file in one segment."""
    made = []
    for i in range(count):
        plain, own = volume.make(b"plain%d" % i).number, volume.make(b"own%d" % i).number
        volume.do(SetPolicy(own, RS))
        segment = volume.segment(b"0123456789" * 10)
        volume.do(StoreData(segment, (FileData(plain, ((0, 10, 0),)), FileData(own, ((0, 10, 10),)))))
        made.append((plain, segment.id))
    return made


async def run_for(repacker: Compactor, seconds: float) -> None:
    """Let it work."""
    with trio.move_on_after(seconds):
        await repacker.run()


async def test_each_protection_has_its_segments(autojump_clock: trio.testing.MockClock) -> None:
    """Mostly dead segments and inline bytes are packed with their like, at what their files are to have."""
    volume = Volume()
    old = mostly_dead(volume, 3)
    for wanted, name in ((None, b"a"), (RS, b"b")):
        number = volume.make(name).number
        volume.do(SetPolicy(number, wanted))
        volume.write(number, 0, b"inline", inline=True)
    segments = MemorySegments(volume, MIRROR)
    repacker = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments))
    await run_for(repacker, 60)
    assert sorted(segments.wanted, key=lambda p: p.m) == [MIRROR, MIRROR, RS, RS]
    assert not {segment.id for segment in volume.state.segments(b"S")} & {segment for _, segment in old}
    assert volume.state.volume.inline_bytes == 0
    assert {volume.read(number) for number, _ in old} == {b"0123456789"}
    volume.check()


async def test_lost_segment_does_not_hold_up_others(autojump_clock: trio.testing.MockClock) -> None:
    """What cannot be read stays where it is; what was to be packed with it, or is behind it, is packed all the same."""
    volume = Volume()
    old = mostly_dead(volume, 3)
    lost = old[0][1]
    segments = MemorySegments(volume, MIRROR)
    segments.lost.add(lost)
    await run_for(Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments)), 60)
    assert {segment.id for segment in volume.state.segments(b"S")} & {segment for _, segment in old} == {lost}
    assert segments.wanted == [MIRROR, RS]
    volume.check()


async def test_plan_of_which_nothing_can_be_read() -> None:
    """No segment is written for it."""
    volume = Volume()
    ((_, lost),) = mostly_dead(volume, 1)
    segments = MemorySegments(volume, MIRROR)
    segments.lost.add(lost)
    repacker = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments))
    plan, _ = plan_compaction(volume.state, SegmentId(0), MIRROR)
    assert plan.moves
    assert await repacker.perform(plan) == 0
    assert segments.wanted == []


class RottenSegments(MemorySegments):
    """Segments that count their reads, and of which one byte may be beyond mending."""

    reads = 0
    rotten = -1

    async def read(self, segment: Segment, at: int, length: int) -> bytes:
        """Bytes that were kept."""
        self.reads += 1
        if at <= self.rotten < at + length:
            raise SegmentLost(f"byte {self.rotten}")
        return await super().read(segment, at, length)


@pytest.mark.parametrize(("rotten", "moved", "reads"), [(-1, 20, 1), (45, 20, 21), (65, 19, 21)])
async def test_small_pieces_are_read_together(rotten: int, moved: int, reads: int) -> None:
    """One read, not one for each. Damage between them keeps none where it is, and damage in one only that."""
    volume, content = Volume(), bytes(range(200)) * 3
    number = volume.make(b"written at random").number
    pieces = tuple((offset, 10, offset) for offset in range(0, len(content), 10))
    volume.do(StoreData(volume.segment(content), (FileData(number, pieces),)))
    for offset in range(10, len(content), 30):
        volume.write(number, offset, b"." * 20, inline=True)
    before = volume.read(number)
    segments = RottenSegments(volume, MIRROR)
    segments.rotten = rotten
    repacker = Compactor(cast("Metadata", DirectMetadata(volume)), cast("Segments", segments))
    plan, _ = plan_compaction(volume.state, SegmentId(0), MIRROR)
    assert (await repacker.perform(plan), segments.reads) == (moved, reads)
    assert volume.read(number) == before
    volume.check()


async def test_compaction_gives_way_to_syncs_for_a_while(autojump_clock: trio.testing.MockClock) -> None:
    """Then it is done although they go on, and what dies later gives way again."""
    volume = Volume()
    metadata, segments = DirectMetadata(volume), MemorySegments(volume, MIRROR)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Compactor(cast("Metadata", metadata), cast("Segments", segments)).run)
        nursery.start_soon(keep_syncing, metadata.haste)
        for name in (b"first", b"second"):
            segment = volume.segment(bytes(100))
            volume.do(StoreData(segment, (FileData(volume.make(name).number, ((0, 10, 0),)),)))
            await trio.sleep(15)
            assert volume.state.find_segment(segment.id) is not None
            await trio.sleep(9)
            assert volume.state.find_segment(segment.id) is None
        nursery.cancel_scope.cancel()


async def test_inline_bytes_that_keep_coming_make_no_tiny_segments(autojump_clock: trio.testing.MockClock) -> None:
    """What comes while a segment is written waits for the next time."""
    volume = Volume()
    number = volume.make(b"log").number
    volume.write(number, 0, b"first", inline=True)
    metadata, segments = DirectMetadata(volume), MemorySegments(volume, MIRROR)

    class Followed(Compactor):
        async def perform(self, plan: CompactionPlan) -> int:
            moved = await super().perform(plan)
            volume.write(number, 10 * self.segments_written, b"more", inline=True)
            return moved

    await run_for(Followed(cast("Metadata", metadata), cast("Segments", segments)), 10)
    assert len(segments.wanted) == 1
