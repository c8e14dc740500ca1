"""POSIX access control lists in the kernel's format, and their relationship to the file mode.

The kernel enforces ACLs. The file system keeps the mode and the ACL consistent and applies default ACLs to new inodes
(libfuse, FUSE_CAP_POSIX_ACL; POSIX 1003.1e draft 17, section 23.1).

Layout: version 2 (u32), then entries of tag (u16), permissions (u16), id (u32), little-endian.
"""

import errno
import stat
import struct
from collections.abc import Callable
from typing import Final

import attrs

from dwd.model.errors import NamespaceRefusal
from dwd.model.inode import Inode

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"

_VERSION: Final = struct.pack("<I", 2)
_ENTRY: Final = struct.Struct("<HHI")
_USER_OBJ, _USER, _GROUP_OBJ, _GROUP, _MASK, _OTHER = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_TAGS: Final = frozenset({_USER_OBJ, _USER, _GROUP_OBJ, _GROUP, _MASK, _OTHER})
_PERMISSIONS: Final = 0o777


@attrs.frozen
class AclEntry:
    """One entry of an ACL."""

    tag: int
    permissions: int
    id: int


@attrs.frozen
class Acl:
    """An ACL with exactly one owner, owning-group and other entry, plus a mask if it has named entries."""

    entries: tuple[AclEntry, ...]

    @property
    def is_minimal(self) -> bool:
        """Whether the mode bits alone can express this ACL."""
        return len(self.entries) == 3  # noqa: PLR2004 - owner, group, other

    def _permissions(self, tag: int) -> int:
        return next((e.permissions for e in self.entries if e.tag == tag), 0)

    @property
    def _group_class(self) -> int:
        has_mask = any(e.tag == _MASK for e in self.entries)
        return _MASK if has_mask else _GROUP_OBJ

    def mode(self, mode: int) -> int:
        """Return `mode` with its nine permission bits taken from this ACL."""
        bits = self._permissions(_USER_OBJ) << 6 | self._permissions(self._group_class) << 3 | self._permissions(_OTHER)
        return mode & ~_PERMISSIONS | bits

    def permits(self, group: int, uid: int, is_member: Callable[[int], bool], wanted: int) -> bool:
        """Return whether the bits `wanted` are granted to a user who does not own the file. `group` is the file's."""
        matches = [e for e in self.entries if e.tag == _USER and e.id == uid] or [
            e for e in self.entries if e.tag in {_GROUP_OBJ, _GROUP} and is_member(e.id if e.tag == _GROUP else group)
        ]
        if not matches:
            return self._permissions(_OTHER) & wanted == wanted
        mask = self._permissions(self._group_class)
        return any(e.permissions & mask & wanted == wanted for e in matches)

    def with_mode(self, mode: int) -> "Acl":
        """Return the ACL after chmod: the owner, mask (or owning group) and other entries follow `mode`."""
        wanted = {_USER_OBJ: mode >> 6 & 7, self._group_class: mode >> 3 & 7, _OTHER: mode & 7}
        return Acl(tuple(attrs.evolve(e, permissions=wanted.get(e.tag, e.permissions)) for e in self.entries))

    def inherited(self, mode: int) -> "Acl":
        """Return the access ACL of a file created with `mode` in a directory that has this default ACL."""
        allowed = {_USER_OBJ: mode >> 6 & 7, self._group_class: mode >> 3 & 7, _OTHER: mode & 7}
        return Acl(tuple(attrs.evolve(e, permissions=e.permissions & allowed.get(e.tag, 7)) for e in self.entries))


def decode_acl(raw: bytes) -> Acl | None:
    """Decode an ACL. Return None for an empty one, which means that the ACL is to be removed.

    Raises:
        NamespaceRefusal: EINVAL if `raw` is not a valid ACL.
    """
    if len(raw) < len(_VERSION) or raw[: len(_VERSION)] != _VERSION or (len(raw) - len(_VERSION)) % _ENTRY.size:
        raise NamespaceRefusal(errno.EINVAL, "not a version 2 POSIX ACL")
    entries = tuple(AclEntry(*fields) for fields in _ENTRY.iter_unpack(raw[len(_VERSION) :]))
    if not entries:
        return None
    tags = [e.tag for e in entries]
    single = all(tags.count(tag) == 1 for tag in (_USER_OBJ, _GROUP_OBJ, _OTHER)) and tags.count(_MASK) <= 1
    named = _USER in tags or _GROUP in tags
    known = set(tags) <= _TAGS and all(e.permissions <= 7 for e in entries)  # noqa: PLR2004 - rwx
    if not (single and known and (not named or _MASK in tags)):
        raise NamespaceRefusal(errno.EINVAL, "the POSIX ACL has a missing, duplicate or invalid entry")
    return Acl(entries)


def encode_acl(acl: Acl) -> bytes:
    """Encode an ACL in the kernel's format."""
    return _VERSION + b"".join(_ENTRY.pack(e.tag, e.permissions, e.id) for e in acl.entries)


def permits(inode: Inode, acl: Acl | None, uid: int, is_member: Callable[[int], bool], wanted: int) -> bool:
    """Return whether an inode's mode and access ACL grant the permission bits `wanted` to a user."""
    if uid == inode.uid:
        return inode.mode >> 6 & wanted == wanted
    if acl is not None and inode.mode & stat.S_IRWXG:
        return acl.permits(inode.gid, uid, is_member, wanted)
    return (inode.mode >> 3 if is_member(inode.gid) else inode.mode) & wanted == wanted
