"""What the collector leaves alone, on real brick folders; and that no snapshot needs what it takes.

Snapshots are of the metadata, and hold no segment. Whoever has one gets bytes by the records as they are now.
"""

from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock

import pytest

from dwd.adapters.brick_directory import BrickDirectory
from dwd.model.ids import BrickId, SegmentId
from dwd.namespace.commands import FileData
from dwd.namespace.converting import plan_upgrade
from dwd.namespace.region_commands import FoundRegions
from dwd.ports import DurableStore
from dwd.services.consensus.consensus import Consensus
from dwd.services.files.reading import FileReader
from dwd.services.regions.region_feeding import Feeding
from dwd.services.segments.segments import new_buffer
from dwd.services.upkeep.fsck import Findings, Fsck
from dwd.wire.region_messages import FetchFiles, FetchSegment
from tests.unit.services.plant import LENGTH, Plant
from tests.unit.services.regions.groups import TWO, about


async def test_what_a_brick_cannot_set_aside_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As on an older node: it is not deleted instead, and is looked at again."""
    plant = Plant(tmp_path)
    unnamed = await plant.segments.write(plant.metadata.new_segment_id(), new_buffer(LENGTH), LENGTH)
    plant.restart()
    with monkeypatch.context() as patch:
        patch.setattr(BrickDirectory, "set_aside", lambda *_: False)
        left = await plant.garbage.sweep(BrickId(1), at_once=True)
    assert ([one.segment for one in left], len(plant.files())) == ([unnamed.id], 6)
    assert await plant.garbage.remove_strays(left) == []
    assert len(plant.files()) == 5


async def _repack_and_collect(plant: Plant, number: SegmentId) -> None:
    """What lives of a segment moves to another, and no shard of it is left."""
    segment = plant.state.find_segment(number)
    assert segment is not None
    assert await plant.repacker.perform(plan_upgrade(plant.state, segment))
    await plant.garbage.collect()
    assert number not in {found for _, found, _ in plant.files()}


async def test_fsck_misses_nothing_that_its_snapshot_named(tmp_path: Path) -> None:
    """A segment that is collected after the survey is not lost."""
    plant = Plant(tmp_path)
    surveyed, findings = await plant.fill(2), Findings()
    await _repack_and_collect(plant, surveyed[0])
    log, store = cast("Consensus", plant.log), cast("DurableStore", None)
    fsck = Fsck(log, plant.metadata, plant.segments, plant.garbage, store, plant.snapshot, AsyncMock())
    assert await fsck.verify_segments(surveyed, findings, lambda _: None, read_bytes=True) == (6, LENGTH)
    assert findings.total == 0


async def test_another_region_gets_bytes_whose_segment_was_collected_since(tmp_path: Path) -> None:
    """By the command that named the segment, and by the ranges that the snapshot of a whole sync told it of."""
    plant = Plant(tmp_path)
    plant.do(FoundRegions(b"g" * 16, "r1"))
    plant.do(about(TWO))
    number = plant.make(b"file")
    segment = await plant.write(number)
    by_command = FetchSegment(plant.state.index)
    by_ranges = FetchFiles((FileData(number, ((0, LENGTH, 0),)),), LENGTH)
    await _repack_and_collect(plant, segment.id)
    feeding = Feeding(plant.metadata, plant.segments, FileReader(plant.state, plant.segments), lambda _: 0)
    assert (await feeding.segment(by_command))[1] == (await feeding.files(by_ranges))[1] == plant.model[number]
