"""What a real mount asks of its daemon before it is wanted, by the daemon's counts."""

import os
import random
from collections.abc import Callable
from itertools import count, islice

import pytest

from dwd.model.units import KIB, MIB
from dwfs.cache.names import LEARNT_MAX
from dwfs.cache.strides import RECORDS_MAX
from scripts.create_load import create_many, open_creators
from tests.mount.volume import Volume, durably, wait_until

pytestmark = pytest.mark.mount

_RECORD = 64 * KIB


def _figure(volume: Volume, metric: str) -> float:
    return float(sum(one["value"] for one in volume.ask("metrics show")["series"] if one["metric"] == metric))


def test_records_are_read_before_they_are_wanted(volume: Volume) -> None:
    """Not many; and what is written over one of them afterwards is what is read."""
    content = bytearray(random.Random(1).randbytes(24 * MIB))
    durably(volume.path / "file", bytes(content))
    path = volume.remount() / "file"
    before = _figure(volume, "dwfs_segment_read_bytes_total")

    def fetched() -> float:
        return (_figure(volume, "dwfs_segment_read_bytes_total") - before) / _RECORD

    with path.open("r+b", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)  # the kernel asks for no more than is read
        for start in range(0, 10 * MIB, MIB):
            assert os.pread(file.fileno(), _RECORD, start) == content[start : start + _RECORD]
        wait_until(lambda: fetched() > 10, "records were read ahead")
        assert fetched() <= 10 + RECORDS_MAX
        content[10 * MIB : 10 * MIB + 3] = b"new"
        os.pwrite(file.fileno(), b"new", 10 * MIB)
        os.fsync(file.fileno())
        for start in range(10 * MIB, len(content), MIB):
            assert os.pread(file.fileno(), _RECORD, start) == content[start : start + _RECORD]


def test_free_names_of_a_large_directory_are_not_asked_for(volumes: Callable[[], Volume]) -> None:
    """After a while; all others are found, and listed."""
    volume = volumes()
    volume.mount()
    volume.unmount()
    (creator,) = open_creators(volume.data, 1, alone=True)
    create_many([creator], LEARNT_MAX + 1, 250)
    creator.client.goodbye()
    creator.client.close()
    volume.stop_daemon()  # the next one knows nothing of the directory, and reads its file for each name
    (folder,) = volume.mount().glob("load-*")
    free = (folder / f"free-{number}" for number in count())

    def asked_of_a_hundred() -> float:
        before = _figure(volume, "dwfs_store_file_reads_total")
        assert not any(path.exists() for path in islice(free, 100))
        return _figure(volume, "dwfs_store_file_reads_total") - before

    wait_until(lambda: asked_of_a_hundred() < 30, "the mount knows which names are free")
    assert all((folder / f"file-{number:09}").exists() for number in range(1, LEARNT_MAX, 100))
    (folder / "new").touch()
    names = {path.name for path in folder.iterdir()}
    assert names == {"new", *(f"file-{number:09}" for number in range(1, len(names)))}
    assert len(names) > LEARNT_MAX
