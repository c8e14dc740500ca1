"""What becomes durable without fsync: at umount(8), when the mount is idle, at syncfs and with dirsync."""

import os
import struct
import sys
import threading

import pytest

from tests.harness.time_limits import time_limit
from tests.mount.leases import needs_no_daemon, stopped
from tests.mount.volume import ROOT, is_alive, run, wait_until

pytestmark = pytest.mark.mount

# Presents requests to the shim through a socket, because this kernel may not send SYNCFS.
_FAKE_KERNEL = """
from dwfs.fuse import _shim, shim
import pyfuse3, socket, struct, trio

kernel, device = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
requests = shim.ShimRequests()
requests.register("syncfs", lambda *_: trio.sleep(0))
requests.configure(forwards_locks=True)
pyfuse3.init(pyfuse3.Operations(), f"/dev/fd/{device.fileno()}", set())
requests.check_active()
for unique, (opcode, body) in enumerate([(26, struct.pack("=4I48x", 7, 38, 0, 1 << 13)), (50, bytes(8))], 1):
    kernel.send(struct.pack("=IIQQ16x", 40 + len(body), opcode, unique, 1) + body)

async def main():
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pyfuse3.main)
        while (request := _shim.take()) is None:
            await trio.sleep(0.01)
        await requests.serve(*request)
        nursery.cancel_scope.cancel()

trio.run(main)
kernel.recv(999)
print(kernel.recv(999).hex())
"""


def test_the_shim_replies_to_syncfs():
    reply = bytes.fromhex(run(sys.executable, "-c", _FAKE_KERNEL, cwd=ROOT).stdout)
    assert struct.unpack("=IiQ", reply) == (16, 0, 2)


@pytest.mark.long
def test_mounting_fails_if_the_shim_is_not_active(volumes):
    volume = volumes()
    (volume.root / "mnt").mkdir()
    program = "import sys, pyfuse3; from dwfs.cli.main import main; sys.exit(main())"
    arguments = ("mount", "--foreground", "--data", volume.data, volume.root / "mnt")
    done = run(sys.executable, "-c", program, *arguments, check=False)
    volume.announce("shim is not active")
    assert done.returncode != 0
    assert "the FUSE shim is not active" in done.stderr
    assert not (volume.root / "mnt").is_mount()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can install the helper")
def test_umount_waits_until_the_data_is_durable(volume):
    (volume.path / "warm").write_bytes(b"")
    mount, daemon = volume.mounts.pop(), volume.daemon()
    with stopped(daemon):
        (mount.path / "f").write_bytes(b"buffered")
        unmounting = threading.Thread(target=run, args=("umount", mount.path))
        unmounting.start()
        unmounting.join(2)
        assert unmounting.is_alive()
    unmounting.join()
    wait_until(lambda: not is_alive(mount.pid), "the mount process has exited", time_limit(5))
    assert (volume.mount() / "f").read_bytes() == b"buffered"


@pytest.mark.long
def test_dirsync_waits_for_the_daemon_on_directory_changes_only(volumes):
    volume = volumes()
    path = volume.mount("-o", "dirsync")
    (path / "f").write_bytes(b"")
    assert not needs_no_daemon(volume.daemon(), (path / "d").mkdir)
    assert not needs_no_daemon(volume.daemon(), lambda: (path / "d").rename(path / "e"))
    wait_until(lambda: needs_no_daemon(volume.daemon(), lambda: (path / "f").chmod(0o600)), "chmod is written back")
