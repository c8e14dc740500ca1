"""Translation of a path on a mount to a path within the volume, using the kernel's mount table.

Symbolic links are followed in every component but the last. The file system is not accessed otherwise.
"""

import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

import attrs

_MOUNTINFO: Final = Path("/proc/self/mountinfo")
_TYPE: Final = "fuse.dwfs"
_ESCAPED: Final = re.compile(rb"\\([0-7]{3})")


@attrs.frozen
class MountinfoEntry:
    """One line of mountinfo."""

    device: bytes  # major:minor
    root: bytes  # the mounted subtree; a bind mount may expose only part of the file system
    point: bytes
    type: str


def path_in_volume(path: bytes, mount_points: Collection[bytes], mountinfo: bytes | None = None) -> bytes | None:
    """Return the path relative to the volume's root, or None if it is not on a mount of the volume."""
    typed = os.path.abspath(path)
    parent, name = os.path.split(typed)
    real = os.path.join(os.path.realpath(parent), name)
    mounts = _parse(_MOUNTINFO.read_bytes() if mountinfo is None else mountinfo)
    ours = {mount.device for mount in mounts if mount.type == _TYPE and mount.point in mount_points}
    covering = [mount for mount in mounts if _below(real, mount.point) is not None]
    on = max(reversed(covering), key=lambda mount: len(mount.point), default=None)  # the later mount wins a tie
    if on is None or on.device not in ours:
        return None
    return b"/" + b"/".join(filter(None, (on.root.strip(b"/"), _below(real, on.point))))


def is_on_mount(path: bytes) -> bool:
    """Return whether a path, which need not exist, is on a dwfs mount. Only the mount table is read."""
    typed = os.path.abspath(path)
    covering = [mount for mount in _parse(_MOUNTINFO.read_bytes()) if _below(typed, mount.point) is not None]
    on = max(reversed(covering), key=lambda mount: len(mount.point), default=None)
    return on is not None and on.type == _TYPE


def _below(path: bytes, point: bytes) -> bytes | None:
    """Return the part of a path below a mount point, or None if the path is not below it."""
    if path == point:
        return b""
    prefix = point.rstrip(b"/") + b"/"
    return path[len(prefix) :] if path.startswith(prefix) else None


def _parse(mountinfo: bytes) -> list[MountinfoEntry]:
    mounts = []
    for line in filter(None, mountinfo.split(b"\n")):
        before, _, after = line.partition(b" - ")
        fields = before.split(b" ")
        mounts.append(
            MountinfoEntry(
                fields[2], _unescaped(fields[3]), _unescaped(fields[4]), after.split(b" ")[0].decode(errors="replace")
            )
        )
    return mounts


def _unescaped(text: bytes) -> bytes:
    return _ESCAPED.sub(lambda match: bytes([int(match[1], 8)]), text)
