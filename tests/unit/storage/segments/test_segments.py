import itertools
import os
import random
import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.errors import BrickFault, CorruptShard, NoSpace, SegmentLost
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.segments import hedging, reader, rebuilder, writer
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments
from tests.harness.virtual_time import Gate
from tests.unit.fixtures.brick_set import VOLUME, vanished
from tests.unit.fixtures.lone_hooks import SEGMENT_HOOKS
from tests.unit.storage.segments.stored_segments import BYTES, FOUR_TWO, LENGTH, SEGMENT, filled, make_segments, written


def file_of(root: Path, segment: Segment, index: int) -> Path:
    """Return the path of a shard file."""
    return root / str(segment.bricks[index]) / "shards" / f"{segment.id % 256:02x}" / f"{segment.id:016x}.{index}"


def shard_files(root: Path) -> list[str]:
    """Return the shard files of all bricks, as brick/name."""
    return sorted(f"{path.parts[-4]}/{path.name}" for path in root.glob("*/shards/*/*"))


def flip(path: Path, at: int) -> None:
    """Flip a bit directly in a file."""
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1 << at % 8]))


# -- Writing -----------------------------------------------------------------------------------------------------------


async def test_a_healthy_write_stores_all_shards_on_distinct_bricks(tmp_path: Path) -> None:
    """The segment has the requested protection."""
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments)
    assert (segment.protection, segment.wanted, sorted(segment.bricks)) == (FOUR_TWO, None, [1, 2, 3, 4, 5, 6])
    assert await segments.read(segment, 0, LENGTH) == BYTES
    assert not await segments.verify(segment)


@pytest.mark.parametrize(("bricks", "mode"), [(5, (3, 2)), (4, (2, 2)), (3, (1, 2)), (2, (1, 1)), (1, (1, 0))])
async def test_too_few_bricks_cause_a_recorded_fallback(tmp_path: Path, bricks: int, mode: tuple[int, int]) -> None:
    """The strongest mode that fits is used, and the record keeps the requested mode."""
    segments, _ = await make_segments(tmp_path, bricks)
    segment = await written(segments)
    assert (segment.protection, segment.wanted) == (Protection(*mode), FOUR_TWO)
    assert await segments.read(segment, 0, LENGTH) == BYTES
    assert segments.counters.fallbacks == 1


async def test_a_failed_shard_write_goes_to_a_spare_brick(tmp_path: Path) -> None:
    segments, made = await make_segments(tmp_path, 7)
    for brick in made.values():
        brick.write_failure = BrickFault("I/O error") if brick.id == 4 else None
    segment = await written(segments)
    assert NO_BRICK not in segment.bricks
    assert segment.protection == FOUR_TWO
    assert 4 not in segment.bricks
    assert not await segments.verify(segment)


async def test_one_failing_brick_leaves_one_shard_unplaced(tmp_path: Path) -> None:
    """The segment still has a spare shard, so it is kept."""
    segments, made = await make_segments(tmp_path)
    made[3].write_failure = BrickFault("I/O error")
    segment = await written(segments)
    assert (segment.protection, segment.wanted, segment.bricks.count(NO_BRICK)) == (FOUR_TWO, None, 1)
    assert await segments.read(segment, 0, LENGTH) == BYTES
    assert segments.counters.shards_failed == 1


async def test_two_failing_bricks_cause_a_rewrite_at_a_narrower_mode(tmp_path: Path) -> None:
    """The segment would have no spare shard. Nothing remains of the first attempt."""
    segments, made = await make_segments(tmp_path)
    made[3].write_failure = made[6].write_failure = BrickFault("I/O error")
    segment = await written(segments)
    assert (segment.protection, segment.wanted) == (Protection(2, 2), FOUR_TWO)
    assert sorted(segment.bricks) == [1, 2, 4, 5]
    assert shard_files(tmp_path) == sorted(f"{b}/{SEGMENT:016x}.{i}" for i, b in enumerate(segment.bricks))
    assert await segments.read(segment, 0, LENGTH) == BYTES


@pytest.mark.parametrize("lost", [(1, 2), (3, 6), (4, 5)])
async def test_any_two_brick_directories_may_be_deleted_while_in_use(tmp_path: Path, lost: tuple[int, int]) -> None:
    """Writes still succeed, and earlier data stays readable."""
    segments, _ = await make_segments(tmp_path)
    before = await written(segments)
    for number in lost:
        shutil.rmtree(tmp_path / str(number))
    data = BYTES[::-1]
    after = await segments.write(SegmentId(SEGMENT + 1), filled(data), LENGTH)
    assert not {*lost} & {*after.bricks}
    assert await segments.read(after, 0, LENGTH) == data
    assert await segments.read(before, 0, LENGTH) == BYTES


async def test_a_full_brick_is_skipped(tmp_path: Path) -> None:
    """A full brick on its own device does not make the volume full."""
    segments, made = await make_segments(tmp_path)
    made[2].write_failure = NoSpace("full")
    move_to_own_device(segments.brick_set, 2)
    segment = await written(segments)
    assert (segment.protection, segment.wanted) == (Protection(3, 2), FOUR_TWO)
    assert len(shard_files(tmp_path)) == 5


def move_to_own_device(bricks: Bricks, number: int) -> None:
    """Make a brick appear to be on its own device."""
    slot = bricks._entries[BrickId(number)]
    assert slot.space is not None
    slot.space = type(slot.space)(slot.space.total, slot.space.free, slot.space.device + 1)


async def test_a_write_to_a_full_volume_raises_no_space_and_leaves_no_shard(tmp_path: Path) -> None:
    segments, made = await make_segments(tmp_path)
    made[2].write_failure = NoSpace("full")
    with pytest.raises(NoSpace):
        await written(segments)
    assert not shard_files(tmp_path)
    assert not segments.in_flight


async def test_a_write_without_any_brick_raises_brick_fault(tmp_path: Path) -> None:
    """The error blames the bricks, not a lack of space."""
    segments, _ = await make_segments(tmp_path, 2)
    for number in (1, 2):
        shutil.rmtree(tmp_path / str(number))
    with pytest.raises(BrickFault, match="no brick accepts shards"):
        await written(segments)


async def test_a_write_completes_without_a_stalled_brick(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """The brick gets no new shard until its late write returns. That file is then removed."""
    monkeypatch.setattr(writer, "_STRAGGLER_WAIT_S_MIN", 0.05)
    monkeypatch.setattr(writer, "_STRAGGLER_WAIT_FACTOR", 1)
    segments, made = await make_segments(tmp_path)
    made[5].write_gate = Gate()
    segment = await written(segments)
    assert segment.bricks.count(NO_BRICK) == 1
    assert 5 not in segment.bricks
    assert [candidate.brick for candidate in segments.brick_set.writable()] == [1, 2, 3, 4, 6]
    made[5].write_gate.set()
    with trio.fail_after(5):
        while segments.brick_set.is_late(BrickId(5)):
            await segments.brick_set.changed.wait()
    assert not [name for name in shard_files(tmp_path) if name.startswith("5/")]
    assert made[5].written == 1
    assert len(segments.brick_set.writable()) == 6


async def test_a_cancelled_write_leaves_no_shard(tmp_path: Path, virtual_clock) -> None:
    """The shard on the hung brick is removed when the brick responds."""
    segments, made = await make_segments(tmp_path)
    made[5].write_gate = Gate()
    with trio.move_on_after(0.2):
        await written(segments)
    made[5].write_gate.set()
    with trio.fail_after(5):
        while segments.brick_set.is_late(BrickId(5)):
            await segments.brick_set.changed.wait()
    assert not shard_files(tmp_path)
    assert not segments.in_flight


# -- Reading -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("length", [0, 1, 3, 4 * 64, BLOCK_BYTES, 4 * BLOCK_BYTES + 1, LENGTH])
async def test_any_two_shards_may_be_lost(tmp_path: Path, length: int) -> None:
    """For boundary sizes, full and partial reads succeed with any two bricks missing."""
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments, BYTES[:length])
    for lost in itertools.combinations(range(1, 7), 2):
        remaining = Bricks()
        for number, brick in segments.bricks.items():
            if number not in lost:
                remaining.attach(brick, segments.brick_set.records()[number], vanished)
        degraded = Segments(VOLUME, remaining, FOUR_TWO, **SEGMENT_HOOKS)
        assert await degraded.read(segment, 0, length) == BYTES[:length]
        middle = length // 3
        assert await degraded.read(segment, middle, length // 2) == BYTES[middle : middle + length // 2]


async def test_three_lost_shards_lose_the_segment(tmp_path: Path) -> None:
    """With fewer than k shards a read raises an error that gives the reason."""
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments)
    for number in (1, 2, 3):
        segments.brick_set.detach(BrickId(number))
    with pytest.raises(SegmentLost, match=r"fewer than the 4 required shards .* which is offline"):
        await segments.read(segment, 0, LENGTH)


async def test_damage_is_never_served_and_always_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For 1,000 bit flips anywhere in a shard file, verify finds each, and reads report it and return correct data."""
    segments, made = await make_segments(tmp_path)
    segment = await written(segments)
    monkeypatch.setattr(hedging, "_THRESHOLD_S_MIN", 5.0)
    rng = random.Random(7)
    reported: list[tuple[SegmentId, ShardIndex]] = []
    segments.on_damage = lambda number, index: reported.append((number, index))
    size = file_of(tmp_path, segment, 0).stat().st_size
    for number in range(1000):
        index, at = rng.randrange(6), rng.randrange(HEADER_BYTES if number % 2 else size)
        flip(file_of(tmp_path, segment, index), at)
        problem = await segments.verify_shard(segment, ShardIndex(index))
        assert problem is not None, (index, at)
        assert reported.pop() == (SEGMENT, index)
        made[segment.bricks[index]].close()  # drop the cached header that was read before the damage
        if number % 10 == 0:
            fresh = Segments(VOLUME, segments.brick_set, FOUR_TWO, **SEGMENT_HOOKS)  # no cached reconstruction
            fresh._reader._hedging.threshold_s = 5.0  # prevent hedged reads
            fresh.on_damage = segments.on_damage
            assert await fresh.read(segment, 0, LENGTH) == BYTES
            assert set(reported) <= {(SEGMENT, index)}
            assert bool(reported) == (index < 4)
            reported.clear()
        flip(file_of(tmp_path, segment, index), at)
    assert not await segments.verify(segment)


@pytest.mark.parametrize("size", [0, 100, HEADER_BYTES, HEADER_BYTES + 1000, None])
async def test_a_truncated_or_missing_shard_is_reconstructed_and_reported(tmp_path: Path, size: int | None) -> None:
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments)
    reported: list[ShardIndex] = []
    segments.on_damage = lambda _, index: reported.append(index)
    path = file_of(tmp_path, segment, 1)
    if size is None:
        path.unlink()
    else:
        os.truncate(path, size)
    assert await segments.read(segment, 0, LENGTH) == BYTES
    assert reported == [1]
    assert segments.counters.damaged + segments.counters.missing == 1
    assert [index for index, _ in await segments.verify(segment)] == [1]


async def test_shards_of_a_lost_brick_are_not_reported_as_damaged(tmp_path: Path) -> None:
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments)
    reported: list[ShardIndex] = []
    segments.on_damage = lambda _, index: reported.append(index)
    shutil.rmtree(tmp_path / str(segment.bricks[0]))
    assert await segments.read(segment, 0, LENGTH) == BYTES
    assert not reported
    assert segments.brick_set.find(segment.bricks[0]) is None


async def test_a_read_from_a_slow_brick_is_hedged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """A hung brick delays a read only by the hedge delay. Hedges are counted and limited."""
    segments, made = await make_segments(tmp_path)
    segment = await written(segments)
    monkeypatch.setattr(segments._reader._hedging, "threshold_s", 0.02)
    gate = made[segment.bricks[0]].read_gate = Gate()
    with trio.fail_after(5):
        assert await segments.read(segment, 0, LENGTH) == BYTES
    assert (segments.counters.hedges, segments.counters.hedges_won) == (1, 1)
    segments._reader._hedging._budget = 0.0
    monkeypatch.setattr(reader, "_REPLY_TIMEOUT_S", 0.1)
    assert await segments.read(segment, 0, 10) == BYTES[:10]
    gate.set()


async def test_a_slow_brick_can_still_beat_the_hedge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """The first reply wins, even if it is the late reply of the original brick."""
    segments, made = await make_segments(tmp_path)
    segment = await written(segments)
    monkeypatch.setattr(segments._reader._hedging, "threshold_s", 0.02)
    gates = [Gate() for _ in range(6)]
    for index, gate in enumerate(gates):
        made[segment.bricks[index]].read_gate = gate
    async with trio.open_nursery() as nursery:

        async def open_late() -> None:
            await trio.sleep(0.1)
            gates[0].set()

        nursery.start_soon(open_late)
        with trio.fail_after(3):
            assert await segments.read(segment, 0, 100) == BYTES[:100]
    assert (segments.counters.hedges, segments.counters.hedges_won) == (1, 0)
    for gate in gates:
        gate.set()


async def test_sequential_reads_reconstruct_a_lost_shard_once(tmp_path: Path) -> None:
    """The whole shard is reconstructed, and later reads need no thread."""
    segments, _ = await make_segments(tmp_path)
    segment = await written(segments)
    segments.brick_set.detach(segment.bricks[0])
    for at in range(0, 4 * BLOCK_BYTES, BLOCK_BYTES):
        assert await segments.read(segment, at, BLOCK_BYTES) == BYTES[at : at + BLOCK_BYTES]
    assert segments.counters.reconstructed == 2
    assert segments.read_nowait(segment, 100, 5000) == BYTES[100:5100]


# -- Rebuilding --------------------------------------------------------------------------------------------------------


async def rebuilt(segments: Segments, segment: Segment, targets: dict[ShardIndex, BrickId]) -> tuple[BrickId, ...]:
    """Rebuild by the fast path, or else by the slow path, and return the segment's new bricks."""
    rebuild = Rebuild(segment, targets)
    await segments.rebuild(rebuild)
    return rebuild.bricks


@pytest.mark.parametrize("quick", [True, False])
@pytest.mark.parametrize("mode", [FOUR_TWO, Protection(1, 2), pytest.param(Protection(5, 3), marks=pytest.mark.long)])
async def test_rebuilt_shards_are_bit_exact(
    tmp_path: Path, mode: Protection, quick: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any m shards, rebuilt in place or on other bricks, by the fast or the slow path, equal the original files."""
    if not quick:
        monkeypatch.setattr(rebuilder.Rebuilder, "_make_quickly", AsyncMock(return_value=None))
    segments, _ = await make_segments(tmp_path, mode.width + mode.m, mode)
    segment = await written(segments)
    spare = [number for number in segments.bricks if number not in segment.bricks]
    for lost in itertools.combinations(range(mode.width), mode.m):
        images = {index: file_of(tmp_path, segment, index).read_bytes() for index in lost}
        for index in lost:
            flip(file_of(tmp_path, segment, index), HEADER_BYTES + 5)
        targets = {ShardIndex(index): segment.bricks[index] for index in lost}
        assert await rebuilt(segments, segment, targets) == segment.bricks
        elsewhere = dict(zip(targets, spare, strict=False))
        bricks = await rebuilt(segments, segment, elsewhere)
        moved = Segment(segment.changed, SEGMENT, mode, LENGTH, 0, bricks, segment.digest)
        for index in lost:
            assert file_of(tmp_path, segment, index).read_bytes() == images[index]
            assert file_of(tmp_path, moved, index).read_bytes() == images[index]
            await segments.remove_shard(SEGMENT, ShardIndex(index), bricks[index])


async def test_an_intact_shard_is_copied_without_reconstruction(tmp_path: Path) -> None:
    """Draining a brick needs no other shard."""
    segments, _ = await make_segments(tmp_path, 7)
    segment = await written(segments)
    spare = next(number for number in segments.bricks if number not in segment.bricks)
    for index in range(1, 6):
        file_of(tmp_path, segment, index).unlink()
    bricks = await rebuilt(segments, segment, {ShardIndex(0): spare})
    assert bricks == (spare, *segment.bricks[1:])
    assert segments.counters.reconstructed == 0


async def test_a_failed_rebuild_leaves_no_shard(tmp_path: Path) -> None:
    """If one target fails, the shards written to the other targets are removed."""
    segments, made = await make_segments(tmp_path, 8)
    segment = await written(segments)
    first, second = (number for number in segments.bricks if number not in segment.bricks)
    before = shard_files(tmp_path)
    for failure in (BrickFault("I/O error"), NoSpace("full")):
        made[second].write_failure = failure
        with pytest.raises(type(failure)):
            await rebuilt(segments, segment, {ShardIndex(0): first, ShardIndex(1): second})
        assert shard_files(tmp_path) == before
    segments.brick_set.write_is_late(first, "a write")
    with pytest.raises(BrickFault, match="still busy with a write"):
        await rebuilt(segments, segment, {ShardIndex(0): first})
    segments.brick_set.detach(first)
    with pytest.raises(BrickFault, match="offline"):
        await rebuilt(segments, segment, {ShardIndex(0): first})


async def test_a_rebuild_with_too_few_shards_raises_segment_lost(tmp_path: Path) -> None:
    segments, made = await make_segments(tmp_path)
    segment = await written(segments)
    for index in (0, 1, 2):
        made[segment.bricks[index]].read_failure = CorruptShard("rot")
    with pytest.raises(SegmentLost):
        await rebuilt(segments, segment, {ShardIndex(0): segment.bricks[0]})
