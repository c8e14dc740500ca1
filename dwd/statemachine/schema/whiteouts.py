"""The whiteout command that overlayfs needs from its upper layer to hide a name in the layers below."""

import msgspec

from dwd.model.ids import InodeNumber


class LeaveWhiteout(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """Rename an entry and leave a whiteout in its place: a character device 0:0 with no permissions.

    This is not a field of Rename, because a version that ignored the field would rename without leaving a whiteout, and
    the removed file would reappear.
    """

    parent: InodeNumber
    name: bytes
    new_parent: InodeNumber
    new_name: bytes
    replace: bool
    number: InodeNumber  # inode number of the whiteout
    uid: int
    gid: int
