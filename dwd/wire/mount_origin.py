"""How a command learns what a mount point shows: it reads an unlisted extended attribute there.

The kernel checks no file permissions for the `system.` prefix. Fields may only be appended, with defaults.
"""

from typing import Final

import msgspec

ORIGIN_ATTRIBUTE: Final = b"system.dwfs.origin"
SNAPSHOT_INODES: Final = range(3 << 62, 1 << 64)  # the st_ino of everything at or below a .snapshots directory


class MountOrigin(msgspec.Struct, frozen=True, array_like=True):
    """The place of a file in a volume, in MessagePack. It begins at an inode, because directories can be renamed."""

    volume: bytes
    directory: int
    names: tuple[bytes, ...] = ()  # from that directory on
    snapshot: str = ""  # empty for the current files
    lists_snapshots: bool = False  # this is the .snapshots of that directory
    file: int = 0  # the inode, if it is no directory and its name is unknown; `directory` is then the mount's root
