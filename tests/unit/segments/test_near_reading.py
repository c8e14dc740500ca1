"""Reading what is near: which bricks are asked, and what becomes of copies that are damaged or gone."""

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
from dwd.segments.segments import Segments, new_buffer
from tests.unit.fixtures.brick_set import VOLUME, FaultyBrick, make, record

SEGMENT = SegmentId(0x01_0000000123)
BYTES = random.Random(1).randbytes(300_000)


async def stored(root: Path, mode: Protection) -> tuple[Segments, Segment]:
    """A segment on as many bricks as it has shards."""
    bricks, _ = make(root, mode.width)
    segments = Segments(VOLUME, bricks, mode)
    buffer = new_buffer(len(BYTES))
    buffer[: len(BYTES)] = BYTES
    return segments, await segments.write(SEGMENT, buffer, len(BYTES))


def stand(segments: Segments, nodes: dict[int, int]) -> None:
    """Node 1 reads; say which brick is on which node. Node 2 is in its rack, others are in another region."""
    bricks = segments.brick_set
    bricks.stand_at(NodeId(1), Domain("eu", "r1", "n1"))
    for number, brick in segments.bricks.items():
        node = nodes.get(number, 3)
        domain = f"eu/r1/n{node}" if node < 3 else f"us/r1/n{node}"
        bricks.update(record(number, brick.uuid, node=NodeId(node), domain=domain))


class Remembering(FaultyBrick):
    """A brick that says who was read."""

    reads: ClassVar[list[BrickId]] = []

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        if wait:
            self.reads.append(self.id)
        return super().read(segment, index, offset, length, wait=wait) if wait else None


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[BrickId]:
    """The bricks that were read; nothing is in memory."""
    monkeypatch.setattr("tests.unit.fixtures.brick_set.FaultyBrick", Remembering)
    monkeypatch.setattr(Remembering, "reads", [])
    return Remembering.reads


async def test_the_nearest_copy_is_read(tmp_path: Path, reads: list[BrickId]) -> None:
    """On this node, else in its rack, else wherever one is; also when nearer ones have gone."""
    segments, segment = await stored(tmp_path, Protection(1, 2))
    there = segment.bricks
    stand(segments, {there[2]: 1, there[1]: 2})
    for expected in (there[2], there[1], there[0]):
        reads.clear()
        assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
        assert reads == [expected]
        segments.brick_set.detach(expected)


async def test_what_is_computed_is_computed_from_near_shards(tmp_path: Path, reads: list[BrickId]) -> None:
    """Parity on this node is read rather than data in another region."""
    segments, segment = await stored(tmp_path, Protection(4, 2))
    there = segment.bricks
    stand(segments, {there[4]: 1, there[5]: 1, there[1]: 2})
    segments.brick_set.detach(there[0])
    assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
    assert set(reads) == {there[4], there[5], there[1], there[2]}


async def test_a_copy_that_is_damaged_is_read_elsewhere(tmp_path: Path, reads: list[BrickId]) -> None:
    """And reported."""
    segments, segment = await stored(tmp_path, Protection(1, 2))
    found: list[ShardIndex] = []
    segments.on_damage = lambda _, index: found.append(index)
    there = segment.bricks
    stand(segments, {there[2]: 1, there[1]: 2})
    file = tmp_path / str(there[2]) / "shards" / f"{SEGMENT % 256:02x}" / f"{SEGMENT:016x}.2"
    image = bytearray(file.read_bytes())
    image[HEADER_BYTES + 300] ^= 1
    file.write_bytes(image)
    assert await segments.read(segment, 100, 5000) == BYTES[100:5100]
    assert reads == [there[2], there[1]]
    assert found == [2]
