"""Quarantined shards, on a real disk."""

import os
from pathlib import Path

import pytest

from dwd.ec.segment_image import build_shards
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.protection import Protection
from dwd.model.units import GIB
from dwd.storage.bricks.io import quarantine
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick, open_brick

VOLUME, SHARD = VolumeId(b"v" * 16), (SegmentId(7), ShardIndex(0))
IMAGE = build_shards(VOLUME, SHARD[0], Protection(1, 0), bytearray(b"x" * 64), 64)


@pytest.fixture
def brick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BrickDirectory:
    """Return a reopened brick with one shard that was quarantined earlier."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: 0)
    made = create_brick(tmp_path / "brick", VOLUME, BrickId(1))
    made.write_shard(*SHARD, IMAGE.shards[0])
    assert made.quarantine(*SHARD)
    return open_brick(made.path, VOLUME, made.id)


def test_a_quarantined_shard_is_restored_only_for_its_own_digest(brick: BrickDirectory) -> None:
    """Its segment id may have been reused."""
    brick.space()
    assert (list(brick.list_shards()), list(brick.list_quarantined())) == ([], [SHARD])
    assert not brick.take_back(*SHARD, bytes(32))
    assert brick.take_back(*SHARD, IMAGE.digest)
    brick.verify_shard(*SHARD)


def test_a_quarantined_shard_is_deleted_after_the_grace_period(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is deleted at the brick's next free-space check."""
    monkeypatch.setattr(quarantine, "GRACE_S", 0.0)
    brick.space()
    assert list((brick.path / "strays").iterdir()) == []
    assert not brick.take_back(*SHARD, IMAGE.digest)


def test_a_disk_that_is_low_on_space_quarantines_nothing(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both existing and newly quarantined shards are deleted."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: GIB * GIB)
    brick.space()
    brick.write_shard(*SHARD, IMAGE.shards[0])
    assert brick.quarantine(*SHARD)
    assert (list(brick.list_shards()), list((brick.path / "strays").iterdir())) == ([], [])


def test_the_date_of_a_quarantined_shard_does_not_expire_it(brick: BrickDirectory) -> None:
    os.utime(next((brick.path / "strays").iterdir()), (0, 0))
    reopened = open_brick(brick.path, VOLUME, brick.id)
    reopened.space()
    assert reopened.take_back(*SHARD, IMAGE.digest)
