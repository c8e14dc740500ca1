"""What tests of services share."""

import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Final

import pytest
import trio

from dwd.adapters.brick_directory import BrickDirectory
from dwd.codec.superblock import Superblock
from tests.unit.services.ensemble import Ensemble

_MEMORY: Final = Path("/dev/shm")
_ROOM_BYTES: Final = 1 << 30  # a container has 64 MiB


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    """In memory where there is room: a brick is hundreds of folders, and what a disk does is tested with adapters."""
    if not os.access(_MEMORY, os.W_OK) or shutil.disk_usage(_MEMORY).free < _ROOM_BYTES:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="dwfs-", dir=_MEMORY, ignore_cleanup_errors=True) as folder:
        yield Path(folder)


@pytest.fixture(autouse=True)
def _closed_bricks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Each keeps shards open. Left so, later tests get descriptors that are too high for select()."""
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
