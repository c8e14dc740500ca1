"""Many files: listings are complete, and memory use stays bounded."""

import hashlib
import os
import subprocess
import sys

import pytest

from tests.harness.sizes import size
from tests.mount.volume import Volume, rss_bytes, run

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

MIB = 1 << 20
_RSS_BYTES_MAX = 300 * MIB
_LARGE_MIB = int(size(0.125, 1.0, "DWFS_TEST_LARGE_GIB") * 1024)
_FEW, _MANY = size(1_000, 10_000), size(5_000, 100_000)
_REST = max(0, size(6_000, 110_000, "DWFS_TEST_FILES") - _FEW - _MANY)
_CREATE_PROGRAM = """
import os, sys
folder, count = sys.argv[1], int(sys.argv[2])
os.mkdir(folder)
for number in range(count):
    os.close(os.open(f"{folder}/file-{number:06}", os.O_CREAT | os.O_WRONLY | os.O_EXCL))
"""


@pytest.fixture(name="crowd", scope="module")
def make_many_files(shared: Volume) -> Volume:
    """Create DWFS_TEST_FILES files (110,000 in the long run) in three directories."""
    makers = [
        subprocess.Popen([sys.executable, "-c", _CREATE_PROGRAM, str(shared.path / name), str(count)])
        for name, count in (("few", _FEW), ("many", _MANY), ("rest", _REST))
    ]
    assert [maker.wait(600) for maker in makers] == [0, 0, 0]
    return shared


def test_large_listings_are_complete(crowd: Volume) -> None:
    """Each name is listed exactly once."""
    for name, count in (("few", _FEW), ("many", _MANY)):
        assert sorted(os.listdir(crowd.path / name)) == [f"file-{number:06}" for number in range(count)]


def test_memory_stays_bounded(crowd: Volume) -> None:
    """After all files are created and listed and a large one is copied, each process uses less than 300 MiB."""
    path, copy = crowd.root / "large", crowd.path / "large"
    base = bytearray(os.urandom(MIB))
    with path.open("wb") as file:
        for number in range(_LARGE_MIB):
            base[:8] = number.to_bytes(8, "big")
            file.write(base)
    run("cp", path, copy)
    run("cp", copy, crowd.path / "again")
    sums = run("sha256sum", path, crowd.path / "again").stdout.split()
    assert sums[0] == sums[2]
    assert len(sums[0]) == hashlib.sha256().digest_size * 2
    rss_mib = {name: rss_bytes(pid) // MIB for name, pid in (("dwd", crowd.daemon()), ("dwfs", crowd.pid))}
    print(f"RSS in MiB: {rss_mib}")  # noqa: T201 - for `pytest -s`
    assert all(size * MIB < _RSS_BYTES_MAX for size in rss_mib.values()), f"{rss_mib} MiB"
    path.unlink()


def test_all_files_survive_a_daemon_restart_and_a_remount(crowd: Volume) -> None:
    crowd.unmount()
    crowd.stop_daemon()
    crowd.mount()
    assert [len(os.listdir(crowd.path / name)) for name in ("few", "many", "rest")] == [_FEW, _MANY, _REST]
    assert crowd.request("status")["inodes"] >= _FEW + _MANY + _REST
