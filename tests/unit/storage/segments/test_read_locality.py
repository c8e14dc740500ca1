"""Locality of reads: which bricks are read, and the fallback for damaged or missing copies."""

import random
from pathlib import Path
from typing import ClassVar

import pytest

from dwd.codec.buffer_pool import Buffer
from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.ids import BrickId, NodeId, SegmentId, ShardIndex
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.topology import Domain
from dwd.storage.segments.segments import Segments, new_buffer
from tests.unit.fixtures.brick_set import VOLUME, FaultyBrick, make, record
from tests.unit.fixtures.lone_hooks import SEGMENT_HOOKS

SEGMENT = SegmentId(0x01_0000000123)
BYTES = random.Random(1).randbytes(300_000)


async def stored(root: Path, mode: Protection) -> tuple[Segments, Segment]:
    """Write a segment to as many bricks as it has shards."""
    bricks, _ = make(root, mode.width)
    segments = Segments(VOLUME, bricks, mode, **SEGMENT_HOOKS)
    buffer = new_buffer(len(BYTES))
    buffer[: len(BYTES)] = BYTES
    return segments, await segments.write(SEGMENT, buffer, len(BYTES))


def assign_nodes(segments: Segments, nodes: dict[int, int]) -> None:
    """Assign bricks to nodes. Node 1 is the reader, node 2 is in its rack, and the rest are in another region."""
    bricks = segments.brick_set
    bricks.set_location(NodeId(1), Domain("eu", "r1", "n1"))
    for number, brick in segments.bricks.items():
        node = nodes.get(number, 3)
        domain = f"eu/r1/n{node}" if node < 3 else f"us/r1/n{node}"
        bricks.update(record(number, brick.uuid, node=NodeId(node), domain=domain))


class RecordingBrick(FaultyBrick):
    """A brick that records which bricks were read."""

    reads: ClassVar[list[BrickId]] = []

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        if wait:
            self.reads.append(self.id)
        return super().read(segment, index, offset, length, wait=wait) if wait else None


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[BrickId]:
    """The ids of the bricks that were read. Nothing is served from the page cache."""
    monkeypatch.setattr("tests.unit.fixtures.brick_set.FaultyBrick", RecordingBrick)
    monkeypatch.setattr(RecordingBrick, "reads", [])
    return RecordingBrick.reads


async def test_the_nearest_copy_is_read(tmp_path: Path, reads: list[BrickId]) -> None:
    """The order is this node, this rack, then anywhere. It also applies after nearer bricks go offline."""
    segments, segment = await stored(tmp_path, Protection(1, 2))
    holders = segment.bricks
    assign_nodes(segments, {holders[2]: 1, holders[1]: 2})
    for expected in (holders[2], holders[1], holders[0]):
        reads.clear()
        assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
        assert reads == [expected]
        segments.brick_set.detach(expected)


async def test_reconstruction_prefers_nearby_shards(tmp_path: Path, reads: list[BrickId]) -> None:
    """Parity on this node is preferred to data in another region."""
    segments, segment = await stored(tmp_path, Protection(4, 2))
    holders = segment.bricks
    assign_nodes(segments, {holders[4]: 1, holders[5]: 1, holders[1]: 2})
    segments.brick_set.detach(holders[0])
    assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
    assert set(reads) == {holders[4], holders[5], holders[1], holders[2]}


async def test_a_damaged_copy_is_reported_and_the_next_nearest_is_read(tmp_path: Path, reads: list[BrickId]) -> None:
    segments, segment = await stored(tmp_path, Protection(1, 2))
    found: list[ShardIndex] = []
    segments.on_damage = lambda _, index: found.append(index)
    holders = segment.bricks
    assign_nodes(segments, {holders[2]: 1, holders[1]: 2})
    file = tmp_path / str(holders[2]) / "shards" / f"{SEGMENT % 256:02x}" / f"{SEGMENT:016x}.2"
    image = bytearray(file.read_bytes())
    image[HEADER_BYTES + 300] ^= 1
    file.write_bytes(image)
    assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
    assert reads == [holders[2], holders[1]]
    assert found == [2]
