"""What the collector leaves alone, or gives back, on real brick folders."""

from pathlib import Path

import pytest

from dwd.adapters.brick_directory import BrickDirectory
from dwd.model.ids import BrickId
from dwd.services.segments.segments import new_buffer
from tests.unit.services.plant import LENGTH, Plant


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
