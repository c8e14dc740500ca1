"""The wait function of dwfs.fuse.request_wait in the installed pyfuse3."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mount.volume import environment, run

pytestmark = pytest.mark.mount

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
