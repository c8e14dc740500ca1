"""Shards that are set aside, on a real disk."""

from pathlib import Path

import pytest

from dwd.bricks.io import quarantine
from dwd.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.ec.segment_image import build_shards
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.protection import Protection
from dwd.model.units import GIB

VOLUME, SHARD = VolumeId(b"v" * 16), (SegmentId(7), ShardIndex(0))
IMAGE = build_shards(VOLUME, SHARD[0], Protection(1, 0), bytearray(b"x" * 64), 64)


@pytest.fixture
def brick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BrickDirectory:
    """With one shard that was set aside before it was opened."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: 0)
    made = create_brick(tmp_path / "brick", VOLUME, BrickId(1))
    made.write_shard(*SHARD, IMAGE.shards[0])
    assert made.set_aside(*SHARD)
    return open_brick(made.path, VOLUME, made.id)


def test_it_comes_back_for_its_own_segment_only(brick: BrickDirectory) -> None:
    """Another segment may have been given its id."""
    brick.space()
    assert (list(brick.list_shards()), list(brick.list_aside())) == ([], [SHARD])
    assert not brick.take_back(*SHARD, bytes(32))
    assert brick.take_back(*SHARD, IMAGE.digest)
    brick.verify_shard(*SHARD)


def test_it_goes_after_the_grace(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the next look at the brick."""
    monkeypatch.setattr(quarantine, "GRACE_S", 0.0)
    brick.space()
    assert list((brick.path / "strays").iterdir()) == []
    assert not brick.take_back(*SHARD, IMAGE.digest)


def test_a_disk_that_is_short_keeps_none(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither those that it has, nor new ones."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: GIB * GIB)
    brick.space()
    brick.write_shard(*SHARD, IMAGE.shards[0])
    assert brick.set_aside(*SHARD)
    assert (list(brick.list_shards()), list((brick.path / "strays").iterdir())) == ([], [])
