"""Ends the connection of a mount whose process was killed, and cannot die.

A thread that tells the kernel of pages (dwfs.kernel) waits for those that are being read. When the process is killed
then, nobody answers these reads; the thread keeps /dev/fuse open, so the kernel does not fail them either.
"""

import ctypes
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from dwd.model.errors import DwError
from dwfs.asking import Silent, ask_mount, state_of
from dwfs.mounts import MountPoint

_CONNECTIONS: Final = Path("/sys/fs/fuse/connections")
_MNT_FORCE: Final = 1


def abort_if_killed(mount: MountPoint) -> None:
    """Fail all requests of such a mount, as far as this user may; it stays mounted. Any other is left alone."""
    with suppress(DwError, OSError):  # its process is gone, or it is not ours to end: unmounting says which
        asked = ask_mount(mount)
        if isinstance(asked, Silent) and state_of(asked.pid) == "Z":
            _abort(mount)


def _abort(mount: MountPoint) -> None:
    switch = _CONNECTIONS / mount.device.partition(":")[2] / "abort"
    if switch.exists():
        switch.write_bytes(b"1")
        return
    held = os.open(mount.path, os.O_PATH | os.O_CLOEXEC)  # of a mount that is busy, a forced unmount only aborts
    ctypes.CDLL(None).umount2(os.fsencode(mount.path), _MNT_FORCE)
    os.close(held)
