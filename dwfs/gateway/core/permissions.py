"""The permission rules of Linux, which the kernel applies for a mount and the gateway must apply itself."""

import stat

from dwd.model.identity import Identity
from dwd.model.inode import Inode

_STICKY_AND_PUBLIC = stat.S_ISVTX | stat.S_IWOTH


def sticky_bit_permits(user: Identity, directory: Inode, entry: Inode) -> bool:
    """Return whether a directory's sticky bit lets a user remove or replace an entry."""
    return not directory.mode & stat.S_ISVTX or user.uid in {0, entry.uid, directory.uid}


def may_follow(user: Identity, directory: Inode, link: Inode) -> bool:
    """Return whether a user may follow a symbolic link, as with fs.protected_symlinks=1."""
    return directory.mode & _STICKY_AND_PUBLIC != _STICKY_AND_PUBLIC or link.uid in {user.uid, directory.uid}
