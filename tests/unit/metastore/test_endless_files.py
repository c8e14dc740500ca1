"""A damaged folder can claim any length for a file: what is longer than it can ever be is damage, and is not read."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from dwd.metastore import mirror
from tests.unit.metastore.mirrored import Rig

_ENDLESS: Final = 1 << 60  # more than any address space: to read it all fails at once, and takes no memory


@pytest.fixture
def rig() -> Iterator[Rig]:
    """A volume with two mirrors that was killed, in memory: no disk has files of such a length."""
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="dwfs-") as name:
        made = Rig.make(Path(name))
        made.append(3)
        made.turn()
        yield made.kill()
        made.kill()


@pytest.mark.parametrize("what", ["identity", "mirrors", "wal/*.wal"])
def test_a_data_folder_is_restored(rig: Rig, what: str) -> None:
    """From a mirror, as after any other damage."""
    os.truncate(next(rig.data.glob(what)), _ENDLESS)
    rig.open(named=tuple(rig.brick(i) for i in (1, 2, 3)))
    rig.assert_nothing_lost()


@pytest.mark.parametrize("what", ["superblock", "metadata/mirrors", "metadata/wal/*.wal", "metadata/*.seal"])
def test_a_mirror_is_passed_over(rig: Rig, what: str) -> None:
    """Another one is taken."""
    shutil.rmtree(rig.data / "store")
    os.truncate(next(rig.brick(1).glob(what)), _ENDLESS)
    rig.open()
    rig.assert_nothing_lost()


def test_a_snapshot_is_not_copied_before_its_length_is_right(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its holes would fill the disk. One byte is enough to show it, and harms nobody if this fails."""
    copied: list[Path] = []
    copy = mirror._copy

    def copying(source: Path, target: Path) -> tuple[int, bytes]:
        copied.append(source)
        return copy(source, target)

    monkeypatch.setattr(mirror, "_copy", copying)
    shutil.rmtree(rig.data / "store")
    damaged = next(rig.mirror(1).path.glob("*.db"))
    os.truncate(damaged, damaged.stat().st_size + 1)
    rig.open()
    rig.assert_nothing_lost()
    assert copied
    assert damaged not in copied
