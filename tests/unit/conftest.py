"""Fixtures shared by the unit tests."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from trio.testing import MockClock

from dwd.codec.superblock import Superblock
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick
from tests.harness.virtual_time import make_virtual_clock
from tests.unit.statemachine.volume import Volume
from tests.unit.storage.bricks.io.brick import BRICK, VOLUME


@pytest.fixture(autouse=True)
def _close_bricks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the bricks that a test opened; later tests would get descriptors too high for select()."""
    opened: list[BrickDirectory] = []
    original_init = BrickDirectory.__init__

    def recording_init(brick: BrickDirectory, path: Path, superblock: Superblock) -> None:
        original_init(brick, path, superblock)
        opened.append(brick)

    monkeypatch.setattr(BrickDirectory, "__init__", recording_init)
    yield
    for brick in opened:
        brick.close()


@pytest.fixture
def brick(tmp_path: Path) -> Iterator[BrickDirectory]:
    """An empty brick on the real disk."""
    made = create_brick(tmp_path / "brick", VOLUME, BRICK)
    yield made
    made.close()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of two MiB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", disk], check=True)
    yield disk
    subprocess.run(["umount", "-l", disk], check=True)


@pytest.fixture
def volume() -> Iterator[Volume]:
    """A fresh volume, which must pass a consistency check after the test."""
    made = Volume()
    yield made
    made.check()


@pytest.fixture
def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> MockClock:
    """An autojump clock that stands still while a worker thread runs. The test itself must take it as an argument."""
    return make_virtual_clock(monkeypatch)
