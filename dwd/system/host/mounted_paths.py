"""The mount that a typed path leads to, and what that mount shows there."""

import errno
import os
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import Refusal
from dwd.model.escaping import shown_name
from dwd.system.host.mountinfo import MountPoint
from dwd.wire.mount_origin import ORIGIN_ATTRIBUTE, SNAPSHOT_INODES, MountOrigin

_LINKS_MAX: Final = 40  # same as Linux


def find_on_mount(path: str, mounts: Sequence[MountPoint]) -> tuple[MountPoint, Path] | None:
    """Return the dwfs mount and the real path of a file, which need not exist; None if no such mount is on the way.

    Symbolic links and `..` are followed as the kernel does, but a final link on a mount is the link itself.

    Raises:
        Refusal: the path enters a mount and does not end on one, or the working directory has been moved.
    """
    current, waiting = Path("/") if path.startswith("/") else _working_directory(), deque(path.split("/"))
    followed, was_on_mount = 0, False
    points = {mount.path for mount in mounts if mount.is_dwfs}
    while waiting and followed <= _LINKS_MAX:
        if not was_on_mount and any(map(current.is_relative_to, points)):
            was_on_mount = _dwfs_mount(current, mounts) is not None
        name = waiting.popleft()
        current = current.parent if name == ".." else current / name
        if name in {"", ".", ".."} or not (waiting or _dwfs_mount(current, mounts) is None):
            continue
        with suppress(OSError, ValueError):  # it is no link, or the daemon reports what is wrong with it
            target = os.readlink(current)
            current, followed = Path("/") if target.startswith("/") else current.parent, followed + 1
            waiting.extendleft(reversed(target.split("/")))
    if not waiting and (mount := _dwfs_mount(current, mounts)) is not None:
        return mount, current
    if was_on_mount and waiting:
        raise Refusal("it has too many levels of symbolic links")
    if was_on_mount:
        raise Refusal(f"it leads out of the mount, to {shown_name(os.fsencode(current))}")
    return None


def _working_directory() -> Path:
    """Return the working directory. The kernel keeps its old path after another mount has moved it."""
    with suppress(OSError):
        path = Path.cwd()
        try:
            if path.samefile("."):
                return path
        except PermissionError:  # as after `sudo -u`
            return path
    raise Refusal("the working directory has been moved or removed")


def _dwfs_mount(path: Path, mounts: Sequence[MountPoint]) -> MountPoint | None:
    """Descend the tree of mounts along a path. A mount hides its siblings that are below its mount point."""
    entered = (mount for mount in mounts if mount.path.name or mount.is_dwfs)  # a later mount on / hides nothing
    nested, top = {mount.id: mount for mount in entered if path.is_relative_to(mount.path)}, None
    children = [mount for mount in nested.values() if mount.parent not in nested or mount.parent == mount.id]
    while children:
        top = min(reversed(children), key=lambda mount: len(mount.path.parts))
        children = [mount for mount in nested.values() if mount.parent == top.id != mount.id]
    return top if top is not None and top.is_dwfs else None


def read_origin(mount: MountPoint) -> MountOrigin | None:
    """Return what a mount point shows, or None if an earlier release serves it. Raises OSError."""
    try:
        return msgspec.msgpack.decode(os.getxattr(mount.path, ORIGIN_ATTRIBUTE), type=MountOrigin)
    except UNDECODABLE as error:
        raise OSError(errno.EPROTO, os.strerror(errno.EPROTO)) from error
    except OSError as error:
        if error.errno not in {errno.EOPNOTSUPP, errno.ENODATA}:
            raise
    return None


def descend(origin: MountOrigin, top: Path, path: Path) -> MountOrigin:
    """Return the place of a real path below `top`, whose place is `origin`. Raises OSError.

    A .snapshots directory is recognized by its inode number, since a mount option or a real entry can take its name.
    """
    for name in path.relative_to(top).parts:
        if origin.lists_snapshots:
            origin = replace(origin, snapshot=shown_name(os.fsencode(name)), lists_snapshots=False)
        elif not origin.snapshot and _inode_of(top / name) in SNAPSHOT_INODES:
            origin = MountOrigin(origin.volume, top.stat().st_ino, lists_snapshots=True)
        else:
            origin = replace(origin, names=(*origin.names, os.fsencode(name)))
        top /= name
    return origin


def _inode_of(path: Path) -> int:
    with suppress(OSError, ValueError):  # a removed file is a valid argument
        return path.lstat().st_ino
    return 0
