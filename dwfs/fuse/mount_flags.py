"""Mount flags that libfuse 3.14 cannot set."""

import ctypes
import os
from pathlib import Path
from typing import Final

from dwd.model.errors import Fault
from dwfs.config import MountOptions

# From <linux/mount.h>.
_MS_RDONLY: Final = 1
_MS_NOSUID: Final = 2
_MS_NODEV: Final = 4
_MS_NOEXEC: Final = 8
_MS_REMOUNT: Final = 32
_MS_NOSYMFOLLOW: Final = 256
_MS_BIND: Final = 4096


def forbid_symlinks(mountpoint: Path, options: MountOptions) -> None:
    """Set nosymfollow on a new mount before it serves requests. Needs root. Raises Fault."""
    kept = {  # a remount replaces these, but not the access time flags
        _MS_RDONLY: options.read_only,
        _MS_NOSUID: "suid" not in options.kernel,
        _MS_NODEV: "dev" not in options.kernel,
        _MS_NOEXEC: "noexec" in options.kernel,
    }
    flags = _MS_REMOUNT | _MS_BIND | _MS_NOSYMFOLLOW | sum(flag for flag, is_set in kept.items() if is_set)
    if ctypes.CDLL(None, use_errno=True).mount(None, os.fsencode(mountpoint), None, ctypes.c_ulong(flags), None):
        raise Fault(f"cannot set nosymfollow on {mountpoint}: {os.strerror(ctypes.get_errno())}")
