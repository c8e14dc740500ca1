"""Prefetching by a real mount, measured with the daemon's metrics."""

import os
import random
from collections.abc import Callable
from itertools import count, islice

import pytest

from dwd.model.units import KIB, MIB
from dwfs.cache.names import LEARNT_MAX
from dwfs.cache.strides import RECORDS_MAX
from scripts.benchmarks.create_load import create_many, open_creators
from tests.mount.volume import Volume, durably, wait_until

pytestmark = pytest.mark.mount

_RECORD = 64 * KIB


def _metric_total(volume: Volume, metric: str) -> float:
    return float(sum(row["value"] for row in volume.request("metrics show")["series"] if row["metric"] == metric))


def test_strided_reads_are_prefetched(volume: Volume) -> None:
    """The amount is bounded, and a later write to a prefetched record is visible."""
    content = bytearray(random.Random(1).randbytes(24 * MIB))
    durably(volume.path / "file", bytes(content))
    path = volume.remount() / "file"
    before = _metric_total(volume, "dwfs_segment_read_bytes_total")

    def fetched() -> float:
        return (_metric_total(volume, "dwfs_segment_read_bytes_total") - before) / _RECORD

    with path.open("r+b", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)  # disable the kernel's readahead
        for start in range(0, 10 * MIB, MIB):
            assert os.pread(file.fileno(), _RECORD, start) == content[start : start + _RECORD]
        wait_until(lambda: fetched() > 10, "records were read ahead")
        assert fetched() <= 10 + RECORDS_MAX
        content[10 * MIB : 10 * MIB + 3] = b"new"
        os.pwrite(file.fileno(), b"new", 10 * MIB)
        os.fsync(file.fileno())
        for start in range(10 * MIB, len(content), MIB):
            assert os.pread(file.fileno(), _RECORD, start) == content[start : start + _RECORD]


@pytest.mark.long
def test_lookups_of_absent_names_in_a_large_directory_stay_local(volumes: Callable[[], Volume]) -> None:
    """The mount needs a while to learn the names. Existing names are still found and listed."""
    volume = volumes()
    volume.mount()
    volume.unmount()
    (creator,) = open_creators(volume.data, 1, alone=True)
    create_many([creator], LEARNT_MAX + 1, 250)
    creator.client.goodbye()
    creator.client.close()
    volume.stop_daemon()  # the next daemon has nothing cached, so each lookup reads its store
    (directory,) = volume.mount().glob("load-*")
    free = (directory / f"free-{number}" for number in count())

    def store_reads_per_100_lookups() -> float:
        before = _metric_total(volume, "dwfs_store_file_reads_total")
        assert not any(path.exists() for path in islice(free, 100))
        return _metric_total(volume, "dwfs_store_file_reads_total") - before

    wait_until(lambda: store_reads_per_100_lookups() < 30, "the mount knows which names are free")
    assert all((directory / f"file-{number:09}").exists() for number in range(1, LEARNT_MAX, 100))
    (directory / "new").touch()
    names = {path.name for path in directory.iterdir()}
    assert names == {"new", *(f"file-{number:09}" for number in range(1, len(names)))}
    assert len(names) > LEARNT_MAX
