"""The wait function of dwfs.fuse.request_wait in the installed pyfuse3, and the CPU use of an idle mount."""

import ctypes
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.mount.volume import Volume, environment, run, wait_until

pytestmark = pytest.mark.mount

_IDLE_S = 3.0
_IDLE_SHARE_MAX = 0.01
_TINY = """
import errno, os, stat, sys
import pyfuse3, trio
from dwfs.fuse import request_wait
from dwfs.client.fd_poller import FdPoller

class Tiny(pyfuse3.Operations):
    async def getattr(self, inode, ctx=None):
        entry = pyfuse3.EntryAttributes()
        entry.st_ino, entry.st_mode, entry.st_nlink = inode, stat.S_IFDIR | 0o755, 2
        entry.entry_timeout = entry.attr_timeout = 0
        return entry

waits = 0
real = request_wait.RequestWait.wait
async def counted(self):
    global waits
    waits += 1
    return await real(self)
request_wait.RequestWait.wait = counted
if sys.argv[2] == "without":
    request_wait.FUNCTION = "no_such_name"
pyfuse3.init(Tiny(), sys.argv[1], {"fsname=tiny"})
installed = request_wait.install(FdPoller(), None)
print("mounted", installed is not None, flush=True)
trio.run(pyfuse3.main)
pyfuse3.close()
print("waits", waits, flush=True)
"""


@pytest.mark.parametrize("variant", ["with", "without"])
def test_pyfuse3_calls_the_installed_wait_function(variant: str, tmp_path: Path) -> None:
    """It looks up the name at every request. If the name does not exist, it works as before."""
    mountpoint = tmp_path / "mnt"
    mountpoint.mkdir()
    command = [sys.executable, "-c", _TINY, str(mountpoint), variant]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment()) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline().split() == ["mounted", str(variant == "with")]
            for _ in range(200):
                mountpoint.stat()
        finally:
            run("umount", mountpoint)
        waits = int(process.stdout.readline().split()[1])
    assert process.returncode == 0
    assert waits > 200 if variant == "with" else waits == 0


def _cpu_s(pid: int) -> float:
    """Read the CPU clock of a process. The ticks in /proc are a third of the allowed time each."""
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0
    return time.clock_gettime(clock.value)


def test_an_idle_mount_uses_almost_no_cpu(volume: Volume) -> None:
    """It uses less than 1% of a core, even after a burst of requests."""
    for number in range(300):
        (volume.path / f"file{number}").write_bytes(b"content")
    wait_until(lambda: volume.request("status")["space"]["used"] > 0, "the data is stored")
    time.sleep(1.5)

    def is_idle():
        before = _cpu_s(volume.pid)
        time.sleep(_IDLE_S)
        return _cpu_s(volume.pid) - before <= _IDLE_SHARE_MAX * _IDLE_S

    wait_until(is_idle, "the mount has finished the work that follows a burst", 5 * _IDLE_S)
