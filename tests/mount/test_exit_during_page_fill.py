"""A mount that exits while it fills the kernel's page cache leaves no reader blocked."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dwfs.cache.readaround import WINDOW_BYTES
from dwfs.cli.diagnostics_client import state_of
from tests.mount.volume import Volume, dwfs, is_alive, kill_mount, mounts_below, wait_until, wait_until_ended

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_PAGES = 32 << 10
_READERS = f"""
import contextlib, os, random, sys, threading
file = os.open(sys.argv[1], os.O_RDONLY)
os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
def read():
    with contextlib.suppress(OSError):
        while True:
            offset = random.randrange({_PAGES}) * 4096
            os.pread(file, 256 << 10, offset)  # the fill would give way to small reads
            os.posix_fadvise(file, offset, 256 << 10, os.POSIX_FADV_DONTNEED)
for page in random.sample(range(0, {_PAGES}, 16), {_PAGES * 4096 // WINDOW_BYTES}):  # the last one starts the fill
    os.pread(file, 4096, page * 4096)
for _ in range(64):
    threading.Thread(target=read).start()
"""


def _waits_for_a_page(pid: int) -> bool:
    try:
        tasks = Path(f"/proc/{pid}/task").iterdir()
        others = (task for task in tasks if (task / "comm").read_text() != "native-read\n")  # those wait for a shard
        wait_channels = [(task / "wchan").read_text() for task in others]
    except (FileNotFoundError, ProcessLookupError):  # a thread has ended
        return False
    return any("folio" in channel or "page" in channel for channel in wait_channels)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_blocked_readers_get_an_error_when_the_mount_exits(number: signal.Signals, volume: Volume) -> None:
    """After SIGTERM that happens automatically; after SIGKILL it needs `dwfs umount`."""
    (volume.path / "file").write_bytes(os.urandom(4096) * _PAGES)
    volume.remount("-o", "noatime")  # storing the access time would change the revision, which ends the fill
    readers = subprocess.Popen([sys.executable, "-c", _READERS, volume.path / "file"])
    try:
        wait_until(lambda: _waits_for_a_page(volume.pid), "the mount waits for a page that is being read", 60)
        mount = volume.mounts.pop()
        if number == signal.SIGKILL:  # the thread that waits for the page cannot exit until the connection is aborted
            kill_mount(mount.pid)
            wait_until(lambda: state_of(mount.pid) == "Z" or not is_alive(mount.pid), "the main thread has exited")
            dwfs("umount", "--lazy", mount.path)
        else:
            os.kill(mount.pid, number)
        wait_until_ended(mount.pid, 30)
        assert readers.wait(30) == 0
    finally:
        readers.kill()
        readers.wait(30)
    assert not mounts_below(volume.root)


@pytest.mark.long
def test_a_killed_worker_that_cannot_exit_is_replaced(volume: Volume) -> None:
    (volume.path / "file").write_bytes(os.urandom(4096) * _PAGES)
    volume.remount("-o", "noatime")
    with subprocess.Popen([sys.executable, "-c", _READERS, volume.path / "file"]) as readers:
        try:
            wait_until(lambda: _waits_for_a_page(volume.pid), "the mount waits for a page that is being read", 60)
            os.kill(volume.pid, signal.SIGKILL)
            wait_until_ended(volume.pid)
            assert os.listdir(volume.path) == ["file"]
            assert readers.poll() is None
        finally:
            readers.kill()
