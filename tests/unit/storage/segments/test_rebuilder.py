"""The fast path of shard rebuilding, and the conditions that fall back to the slow path."""

import random
import threading
from pathlib import Path

import pytest
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import BrickFault, CorruptShard, SegmentLost
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.storage.segments import rebuilder, shard_builder
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments, new_buffer
from tests.harness.virtual_time import Gate
from tests.unit.fixtures.brick_set import VOLUME, FaultyBrick, make
from tests.unit.fixtures.lone_hooks import SEGMENT_HOOKS

LENGTH = 4 * (2 * BLOCK_BYTES + 640) - 7


async def make_segment(
    root: Path,
) -> tuple[Segments, dict[int, FaultyBrick], Segment, list[tuple[SegmentId, ShardIndex]]]:
    """Write a segment to six of seven bricks. Also return the list that collects damage reports."""
    bricks, made = make(root, 7)
    segments = Segments(VOLUME, bricks, Protection(4, 2), **SEGMENT_HOOKS)
    reported: list[tuple[SegmentId, ShardIndex]] = []
    segments.on_damage = lambda *shard: reported.append(shard)
    buffer = new_buffer(LENGTH)
    buffer[:LENGTH] = random.Random(1).randbytes(LENGTH)
    return segments, made, await segments.write(SegmentId(9), buffer, LENGTH), reported


async def rebuild(segments: Segments, segment: Segment, targets: dict[ShardIndex, BrickId]) -> None:
    await segments.rebuild(Rebuild(segment, targets))


def body(made: dict[int, FaultyBrick], number: int, index: int) -> Buffer | None:
    """Return the first bytes of a shard on a brick."""
    return made[number].read(SegmentId(9), ShardIndex(index), 0, 100, wait=True)


async def test_a_rebuild_from_healthy_bricks_uses_only_the_fast_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    segments, made, segment, reported = await make_segment(tmp_path)
    monkeypatch.delattr(rebuilder.Rebuilder, "_make")
    wanted = body(made, segment.bricks[0], 0)
    made[segment.bricks[0]].remove_shard(segment.id, ShardIndex(0))
    await rebuild(segments, segment, {ShardIndex(0): segment.bricks[0]})
    assert body(made, segment.bricks[0], 0) == wanted
    assert segments.counters.reconstructed == segments.counters.shards_rebuilt == 1
    assert not reported


async def test_a_corrupt_source_is_reported_and_another_is_used(tmp_path: Path) -> None:
    """Only the fast path is lost."""
    segments, made, segment, reported = await make_segment(tmp_path)
    (spare,) = set(made) - set(segment.bricks)
    wanted = body(made, segment.bricks[0], 0)
    made[segment.bricks[0]].remove_shard(segment.id, ShardIndex(0))
    made[segment.bricks[2]].read_failure = CorruptShard("rot")
    await rebuild(segments, segment, {ShardIndex(0): made[spare].id})
    assert body(made, spare, 0) == wanted
    assert (segment.id, ShardIndex(2)) in reported


async def test_a_hung_source_delays_a_rebuild_only_until_the_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """Other bricks are read after that."""
    monkeypatch.setattr(rebuilder, "_QUICK_S_MAX", 0.02)
    segments, made, segment, _ = await make_segment(tmp_path)
    (spare,) = set(made) - set(segment.bricks)
    wanted = body(made, segment.bricks[5], 5)
    gate = made[segment.bricks[1]].read_gate = Gate()
    made[segment.bricks[5]].remove_shard(segment.id, ShardIndex(5))
    await rebuild(segments, segment, {ShardIndex(5): made[spare].id})
    gate.set()
    assert body(made, spare, 5) == wanted


async def test_an_already_repaired_shard_is_left_alone(tmp_path: Path) -> None:
    """Two readers reported the same damage. The second repair removes nothing, even if it fails on another shard."""
    segments, made, segment, _ = await make_segment(tmp_path)
    (spare,) = set(made) - set(segment.bricks)
    path = tmp_path / str(segment.bricks[0]) / "shards" / "09" / f"{9:016x}.0"
    before = path.stat().st_ino
    again = Rebuild(segment, {ShardIndex(0): segment.bricks[0]})
    assert await segments.rebuild(again) == 0
    assert segments.counters.shards_rebuilt == segments.counters.bytes_rebuilt == 0
    made[spare].write_failure = BrickFault("full of rust")
    both = Rebuild(segment, {ShardIndex(0): segment.bricks[0], ShardIndex(1): made[spare].id})
    with pytest.raises(BrickFault):
        await segments.rebuild(both)
    assert path.stat().st_ino == before


async def test_a_damaged_shard_at_the_target_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is removed and rewritten in one step. If the brick cannot remove it, the rebuild fails."""
    segments, made, segment, _ = await make_segment(tmp_path)
    brick = made[segment.bricks[3]]
    path = tmp_path / str(brick.id) / "shards" / "09" / f"{9:016x}.3"
    intact = path.read_bytes()
    path.write_bytes(b"rot")
    await rebuild(segments, segment, {ShardIndex(3): brick.id})
    assert path.read_bytes() == intact

    def refuse(*_: object) -> None:
        raise BrickFault("read-only")

    monkeypatch.setattr(brick, "remove_shard", refuse)
    path.write_bytes(b"rot")
    with pytest.raises(BrickFault, match="read-only"):
        await rebuild(segments, segment, {ShardIndex(3): brick.id})


async def make_degraded_segments(root: Path) -> tuple[Segments, dict[int, FaultyBrick], list[Segment]]:
    """Write three segments and remove the first shard of each."""
    segments, made, first, _ = await make_segment(root)
    stored = [first]
    for number in (10, 11):
        buffer = new_buffer(LENGTH)
        buffer[:LENGTH] = random.Random(number).randbytes(LENGTH)
        stored.append(await segments.write(SegmentId(number), buffer, LENGTH))
    for segment in stored:
        made[segment.bricks[0]].remove_shard(segment.id, ShardIndex(0))
    return segments, made, stored


def in_place(segment: Segment) -> Rebuild:
    """Return a request to rebuild the first shard on its original brick."""
    return Rebuild(segment, {ShardIndex(0): segment.bricks[0]})


async def test_a_segment_that_cannot_be_rebuilt_leaves_no_file(tmp_path: Path) -> None:
    segments, made, stored = await make_degraded_segments(tmp_path)
    damaged = stored[1]
    for index in (1, 2, 3, 4, 5):
        path = tmp_path / str(damaged.bricks[index]) / "shards" / "0a" / f"{damaged.id:016x}.{index}"
        path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(SegmentLost):
        await segments.rebuild(in_place(damaged))
    assert [await segments.rebuild(in_place(segment)) for segment in stored[::2]] == [1, 1]
    assert (damaged.id, ShardIndex(0)) not in set(made[damaged.bricks[0]].list_shards())
    assert await segments.verify(stored[0]) == await segments.verify(stored[2]) == []
    assert segments.counters.shards_rebuilt == 2


async def test_a_write_to_a_hung_target_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, virtual_clock
) -> None:
    """The hung write blocks its brick until it returns and removes its file."""
    monkeypatch.setattr(rebuilder, "_WRITE_S_MAX", 2.0)
    segments, made, stored = await make_degraded_segments(tmp_path)
    slow = stored[1].bricks[0]
    gate = made[slow].write_gate = Gate()
    before = shards_of(made, slow)
    with pytest.raises(BrickFault, match="timed out"):
        await segments.rebuild(in_place(stored[1]))
    assert segments.brick_set.is_late(slow)
    gate.set()
    with trio.fail_after(20):
        while segments.brick_set.is_late(slow):  # noqa: ASYNC110 - there is no event to wait on
            await trio.sleep(0.01)
    assert shards_of(made, slow) == before


def shards_of(made: dict[int, FaultyBrick], number: BrickId) -> set[tuple[SegmentId, ShardIndex]]:
    """Return the shards on a brick."""
    return set(made[number].list_shards())


async def test_the_sources_of_a_large_shard_are_read_at_once(tmp_path, monkeypatch):
    segments, _, stored = await make_degraded_segments(tmp_path)
    monkeypatch.setattr(shard_builder, "_PARALLEL_BYTES_MIN", LENGTH // 4)
    monkeypatch.delattr(rebuilder.Rebuilder, "_make")
    together, real = threading.Barrier(4, timeout=5), FaultyBrick.read_into
    monkeypatch.setattr(FaultyBrick, "read_into", lambda *arguments: (together.wait(), real(*arguments)))
    assert await segments.rebuild(in_place(stored[0])) == 1
    assert await segments.verify(stored[0]) == []


async def test_a_damaged_source_among_parallel_reads_is_replaced(tmp_path, monkeypatch):
    segments, _, stored = await make_degraded_segments(tmp_path)
    monkeypatch.setattr(shard_builder, "_PARALLEL_BYTES_MIN", 0)
    segment = stored[1]
    path = tmp_path / str(segment.bricks[2]) / "shards" / "0a" / f"{segment.id:016x}.2"
    path.write_bytes(path.read_bytes()[:-1])
    assert await segments.rebuild(in_place(segment)) == 1
    assert [index for index, _ in await segments.verify(segment)] == [2]
