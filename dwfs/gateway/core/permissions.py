"""The permission rules of Linux, which the kernel applies for a mount and the gateway must apply itself."""

import stat
from collections.abc import Callable

from dwd.model.identity import Identity
from dwd.model.inode import Inode
from dwd.statemachine.namespace.acl import Acl

_STICKY_AND_PUBLIC = stat.S_ISVTX | stat.S_IWOTH


def sticky_bit_permits(user: Identity, directory: Inode, entry: Inode) -> bool:
    """Return whether a directory's sticky bit lets a user remove or replace an entry."""
    return not directory.mode & stat.S_ISVTX or user.uid in {0, entry.uid, directory.uid}


def may_follow(user: Identity, directory: Inode, link: Inode) -> bool:
    """Return whether a user may follow a symbolic link, as with fs.protected_symlinks=1."""
    return directory.mode & _STICKY_AND_PUBLIC != _STICKY_AND_PUBLIC or link.uid in {user.uid, directory.uid}


def permits(inode: Inode, acl: Acl | None, uid: int, is_member: Callable[[int], bool], wanted: int) -> bool:
    """Return whether an inode's mode and access ACL grant the permission bits `wanted` to a user."""
    if uid == inode.uid:
        return inode.mode >> 6 & wanted == wanted
    if acl is not None and inode.mode & stat.S_IRWXG:
        return acl.permits(inode.gid, uid, is_member, wanted)
    return (inode.mode >> 3 if is_member(inode.gid) else inode.mode) & wanted == wanted
