"""Fixtures shared by the unit tests."""

import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import trio

from dwd.bricks.io.directory import BrickDirectory, create_brick
from dwd.codec.superblock import Superblock
from tests.unit.bricks.io.brick import BRICK, VOLUME
from tests.unit.fixtures.ensemble import Ensemble
from tests.unit.statemachine.volume import Volume


@pytest.fixture(autouse=True)
def _closed_bricks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the bricks that a test opened; later tests would get descriptors too high for select()."""
    made: list[BrickDirectory] = []
    begin = BrickDirectory.__init__

    def noted(brick: BrickDirectory, path: Path, superblock: Superblock) -> None:
        begin(brick, path, superblock)
        made.append(brick)

    monkeypatch.setattr(BrickDirectory, "__init__", noted)
    yield
    for brick in made:
        brick.close()


@pytest.fixture
async def ensemble(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Ensemble]:
    """Nobody, at first."""
    made = Ensemble(tmp_path, nursery)
    yield made
    for machine in made.machines.values():
        machine.scope.cancel()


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
    """A fresh volume; when the test is done a survey of it must find nothing."""
    made = Volume()
    yield made
    made.check()
