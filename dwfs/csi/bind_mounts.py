"""Bind mounts. Functions raise OSError."""

import ctypes
import errno
import os
import struct
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_OPEN_TREE: Final = 428  # these three numbers are the same on x86, Arm, POWER, s390 and RISC-V
_MOVE_MOUNT: Final = 429
_MOUNT_SETATTR: Final = 442
_AT_FDCWD: Final = -100
_AT_EMPTY_PATH: Final = 0x1000
_OPEN_TREE_CLONE: Final = 1
_MOVE_MOUNT_F_EMPTY_PATH: Final = 4
_MNT_DETACH: Final = 2
_READ_ONLY: Final = struct.pack("4Q", 1, 0, 0, 0)  # struct mount_attr


def bind(source: Path, target: Path, *, read_only: bool) -> None:
    """Bind a mount atomically.

    It is made read-only before it is attached, because a remount would not propagate from the container to the host.
    """
    tree = _system_call(source, _OPEN_TREE, _AT_FDCWD, bytes(source), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    try:
        if read_only:
            _system_call(target, _MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, _READ_ONLY, len(_READ_ONLY))
        _system_call(target, _MOVE_MOUNT, tree, b"", _AT_FDCWD, bytes(target), _MOVE_MOUNT_F_EMPTY_PATH)
    finally:
        os.close(tree)


def unbind(target: Path, *, lazy: bool) -> None:
    """Remove a bind mount."""
    _checked(target, _LIBC.umount2(bytes(target), _MNT_DETACH if lazy else 0))


def _system_call(path: Path, *arguments: int | bytes) -> int:
    return _checked(
        path, _LIBC.syscall(*(ctypes.c_long(item) if isinstance(item, int) else item for item in arguments))
    )


def _checked(path: Path, result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        cause = "the driver needs Linux 5.12 or later" if number == errno.ENOSYS else os.strerror(number)
        raise OSError(number, cause, str(path))
    return result
