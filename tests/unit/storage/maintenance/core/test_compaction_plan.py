"""Compaction plans are bounded, eventually cover all data, and have no effect on data that changed meanwhile."""

from collections.abc import Iterator

import pytest

from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.model.limits import SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.segment import Extent
from dwd.statemachine.schema.commands import FileData, Reap, SetPolicy, StoreData, Unlink
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan, planning_inline
from tests.unit.statemachine.volume import MIRROR, NONE, RS, Volume
from tests.unit.storage.maintenance.core.compaction import perform, plan_compaction, plan_inline

START = SegmentId(0)


def test_inline_bytes_are_packed(volume: Volume) -> None:
    """The plan contains exactly the inline extents of all files. None remains after it is executed."""
    files = [volume.make(b"%d" % i).number for i in range(3)]
    for number in files:
        volume.write(number, 0, b"inline" + b"%d" % number, inline=True)
        volume.write(number, 100, b"segment")
    before = [volume.read(number) for number in files]
    plan = plan_inline(volume.state, NONE)
    assert [move.number for move in plan.moves] == files
    assert perform(volume, plan) == 3
    assert plan_inline(volume.state, NONE).moves == ()
    assert volume.state.volume.inline_bytes == 0
    assert [volume.read(number) for number in files] == before


def test_inline_plan_is_bounded(volume: Volume) -> None:
    """A plan has at most one segment's worth of bytes and ranges. The next plan continues from there."""
    file, many = volume.make(b"f").number, volume.make(b"g").number
    for i in range(134):
        volume.write(file, i << 16, bytes(1 << 16), inline=True)
    plan = plan_inline(volume.state, NONE)
    assert plan.bytes == SEGMENT_BYTES_MAX
    assert perform(volume, plan) == 128
    volume.do(StoreData(None, (FileData(many, (), tuple((2 * i, b"x") for i in range(5000))),)))
    assert len(plan_inline(volume.state, NONE).moves) == SEGMENT_RANGES_MAX
    while (plan := plan_inline(volume.state, NONE)).moves:
        perform(volume, plan)
    assert volume.state.volume.inline_bytes == 0


@pytest.mark.parametrize(("offset", "pauses"), [(1, 0), (4001, 7)])
def test_the_scan_for_inline_extents_yields_and_stops_at_the_last(volume: Volume, offset: int, pauses: int) -> None:
    number = volume.make(b"f").number
    volume.do(StoreData(volume.segment(bytes(3000)), (FileData(number, tuple((2 * i, 1, i) for i in range(3000))),)))
    volume.write(number, offset, b"x", inline=True)
    assert len(list(planning_inline(volume.state, NONE))) == pauses
    assert [move.offset for move in plan_inline(volume.state, NONE).moves] == [offset]


def test_only_mostly_dead_segments_are_compacted(volume: Volume) -> None:
    """A segment that is half live is kept. One with less live data is emptied and becomes garbage."""
    file = volume.make(b"f").number
    volume.write(file, 0, b"a" * 100)
    volume.write(file, 0, b"b" * 50)
    assert plan_compaction(volume.state, START, NONE) == (CompactionPlan((), NONE), START)
    volume.write(file, 50, b"c")
    before = volume.read(file)
    plan, following = plan_compaction(volume.state, START, NONE)
    assert [(move.offset, move.extent.length) for move in plan.moves] == [(51, 49)]
    assert following == START
    assert perform(volume, plan) == 1
    assert volume.read(file) == before
    assert [segment.id for segment in volume.state.segments(b"G")] == [next(iter(volume.written))]


def test_data_of_a_file_being_reaped_is_not_copied(volume: Volume) -> None:
    """Other files in the same segment are still moved."""
    gone, kept = volume.make(b"f").number, volume.make(b"g").number
    ranges = tuple((2 * i, 1, i) for i in range(900))
    volume.do(StoreData(volume.segment(bytes(2000)), (FileData(gone, ranges), FileData(kept, ((0, 10, 900),)))))
    volume.do(Unlink(ROOT, b"f"))
    assert len(plan_compaction(volume.state, START, NONE)[0].moves) == 901, "it may be open for weeks"
    assert volume.do(Reap((gone,))).value == 1
    assert [move.number for move in plan_compaction(volume.state, START, NONE)[0].moves] == [kept]


def test_reaping_a_large_file_does_not_rescan_removed_extents(volume: Volume, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a plan nor the next reap step restarts at the beginning of a partly removed file.

    Removed rows stay in memory until the next flush. Scanning them for each extent once blocked the daemon for half a
    minute.
    """
    file = volume.make(b"f").number
    ranges = tuple((2 * i, 1, i) for i in range(4000))
    volume.do(StoreData(volume.segment(bytes(4000)), (FileData(file, ranges),)))
    volume.do(Unlink(ROOT, b"f"))
    scan_starts = list[int]()
    extents = State.extents

    def recording_extents(
        state: State, number: InodeNumber, start: int, end: int, limit: int = 0
    ) -> Iterator[tuple[int, Extent]]:
        scan_starts.append(start)
        return extents(state, number, start, end, limit)

    monkeypatch.setattr(State, "extents", recording_extents)
    while volume.do(Reap((file,))).value:
        pass
    assert scan_starts == sorted(set(scan_starts))
    volume.check()


def test_the_next_plan_resumes_where_a_full_plan_ended(volume: Volume) -> None:
    file = volume.make(b"f").number
    size = SEGMENT_BYTES_MAX // 4
    for i in range(10):
        volume.write(file, i * size * 2, bytes(size * 2))
    for i in range(10):
        volume.write(file, i * size * 2, bytes(size + 1))
    old = set(list(volume.written)[:10])
    position, rounds = START, 0
    while {segment.id for segment in volume.state.segments(b"S")} & old:
        plan, position = plan_compaction(volume.state, position, NONE)
        assert 0 < plan.bytes <= SEGMENT_BYTES_MAX
        perform(volume, plan)
        rounds += 1
        assert rounds < 20
    assert rounds == 3


def test_a_heavily_fragmented_segment_is_emptied_by_several_plans(volume: Volume) -> None:
    """The segment has more live extents than one plan can hold."""
    file = volume.make(b"f").number
    pieces = SEGMENT_RANGES_MAX + 100
    volume.write(file, 0, bytes(range(1, 251)) * (3 * pieces // 250 + 1))
    first = next(iter(volume.written))
    for start in range(0, pieces, 2000):
        holes = tuple((3 * i + 1, b"!!") for i in range(start, min(start + 2000, pieces)))
        volume.do(StoreData(None, (FileData(file, (), holes),)))
    before = volume.read(file)
    rounds = 0
    while volume.state.find_segment(SegmentId(first)) is not None:
        plan, _ = plan_compaction(volume.state, START, NONE)
        assert 0 < len(plan.moves) <= SEGMENT_RANGES_MAX
        assert perform(volume, plan) == len(plan.moves)
        rounds += 1
        assert rounds < 5
    assert rounds == 2
    assert volume.read(file) == before


def test_live_extents_of_all_files_in_a_shared_segment_are_moved(volume: Volume) -> None:
    """This includes ranges that overlapped each other."""
    files = [volume.make(b"%d" % i).number for i in range(3)]
    segment = volume.segment(b"abcdefghij" * 3)
    data = [FileData(n, ((0, 5, 10 * i), (3, 5, 10 * i + 5))) for i, n in enumerate(files)]
    volume.do(StoreData(segment, tuple(data)))
    for number in files[:2]:
        volume.write(number, 2, b"......", inline=True)
    volume.write(files[2], 0, b"........", inline=True)
    before = [volume.read(number) for number in files]
    plan, _ = plan_compaction(volume.state, START, NONE)
    perform(volume, plan)
    assert volume.state.find_segment(segment.id) is None
    assert [volume.read(number) for number in files] == before


def test_inline_data_is_packed_one_protection_at_a_time(volume: Volume) -> None:
    """Files with different protections never share a segment, and every group is eventually packed."""
    wanted = [None, RS, MIRROR, RS, None]
    files = [volume.make(b"%d" % i).number for i in range(len(wanted))]
    for number, protection in zip(files, wanted, strict=True):
        volume.do(SetPolicy(number, protection))
        volume.write(number, 0, b"inline", inline=True)
    packed = []
    while (plan := plan_inline(volume.state, NONE)).moves:
        packed.append((plan.protection, [move.number for move in plan.moves]))
        perform(volume, plan)
    assert packed == [(NONE, [files[0], files[4]]), (RS, [files[1], files[3]]), (MIRROR, [files[2]])]


def test_compaction_does_not_mix_protections(volume: Volume) -> None:
    """Live data from segments with mixed protections goes into one new segment per protection."""
    files = [volume.make(b"%d" % i).number for i in range(6)]
    for pair in (files[0:2], files[2:4], files[4:6]):
        data = tuple(FileData(number, ((0, 10, 10 * i),)) for i, number in enumerate(pair))
        volume.do(StoreData(volume.segment(bytes(100)), data))
    for number in files[::2]:
        volume.do(SetPolicy(number, RS))
    old = set(volume.written)
    position, plans = START, []
    while {segment.id for segment in volume.state.segments(b"S")} & old:
        plan, position = plan_compaction(volume.state, position, MIRROR)
        plans.append((plan.protection, {move.number for move in plan.moves}))
        assert perform(volume, plan) == len(plan.moves)
        assert len(plans) < 10
    assert plans == [(RS, set(files[::2])), (MIRROR, set(files[1::2]))]


def test_an_empty_volume_yields_empty_plans(volume: Volume) -> None:
    """The starting position does not matter."""
    assert plan_inline(volume.state, NONE).moves == ()
    assert plan_compaction(volume.state, SegmentId(1 << 50), NONE) == (CompactionPlan((), NONE), START)
    assert volume.state.extent_at(InodeNumber(9), 5) is None
