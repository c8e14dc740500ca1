"""Mirrors of the metadata stay what they are to be: rot in them, and in superblocks, is found and mended."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dwd.codec.wal_frame import PAGE_BYTES
from dwd.model.limits import WAL_FILE_BYTES
from tests.unit.fixtures.plant import flip
from tests.unit.metastore.mirrored import Rig

_LOG = "metadata/wal/0000000000000001.wal"
ROT: dict[str, Callable[[Path], object]] = {
    "snapshot": lambda brick: flip(next(brick.glob("metadata/*.db")), 5000),
    "seal": lambda brick: flip(next(brick.glob("metadata/*.seal")), 20),
    "header of the log": lambda brick: flip(brick / _LOG, 20),
    "first record": lambda brick: flip(brick / _LOG, PAGE_BYTES + 50),
    "end of the log": lambda brick: os.truncate(brick / _LOG, 2 * PAGE_BYTES),
    "set of mirrors": lambda brick: flip(brick / "metadata" / "mirrors", 20),
    "superblock": lambda brick: flip(brick / "superblock", 20),
    "its copy": lambda brick: (brick / "superblock.copy").unlink(),
}


@pytest.fixture
def rig() -> Iterator[Rig]:
    """A volume with two mirrors, open, where a sync costs nothing."""
    with tempfile.TemporaryDirectory(dir="/dev/shm", prefix="dwfs-") as name:
        made = Rig.make(Path(name))
        made.append(3)
        made.turn()
        yield made
        made.kill()


@pytest.mark.parametrize("what", ROT)
def test_rot_is_found_and_mended(rig: Rig, what: str) -> None:
    """In all mirrors at once. Looking changes nothing; after mending and one turn they restore the volume."""
    mirrors = rig.meta.mirrors
    assert mirrors.verify(mend=True) == []
    for number in (1, 2):
        ROT[what](rig.brick(number))
    found = mirrors.verify(mend=False)
    assert [rot.brick for rot in found] == [1, 2]
    assert mirrors.verify(mend=True) == found
    rig.turn()
    assert (rig.counting, mirrors.problems, mirrors.verify(mend=False)) == ({1, 2}, (), [])
    rig.kill()
    shutil.rmtree(rig.data)
    rig.open(named=(rig.brick(1), rig.brick(2), rig.brick(3)))
    rig.assert_nothing_lost()


def test_a_record_that_is_being_written_is_no_rot(rig: Rig) -> None:
    """In a log of several files, only what was synced is judged."""
    rig.append(25, size=WAL_FILE_BYTES // 20)
    with max(rig.mirror(1).wal.glob("*.wal")).open("ab") as file:
        file.write(b"\xd7WALrec\n and no more")
    assert rig.meta.mirrors.verify(mend=False) == []
    flip(min(rig.mirror(1).wal.glob("*.wal")), WAL_FILE_BYTES // 2)
    assert [rot.brick for rot in rig.meta.mirrors.verify(mend=False)] == [1]
