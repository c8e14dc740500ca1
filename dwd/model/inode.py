"""The inode: a file's attributes, as kept in the state store and presented by the mount."""

import stat
from typing import Final, Literal

import msgspec

from dwd.model.cluster import ReadLevel
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, RealmId

SEALED: Final = 1  # under retention or a legal hold
PINNED: Final = 2  # a directory above a sealed inode, which cannot be renamed
STUB: Final = 1  # the `device` of a directory that stands in for that of a partition in another group
_PERMISSIONS = 0o7777
_STAT_BLOCK_BYTES = 512


class Inode(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One file, directory, symbolic link or special file.

    Inodes are never part of a reference cycle and a mount caches tens of thousands of them, so they are hidden from the
    garbage collector (gc=False). Times are nanoseconds since the Unix epoch. `changed` is the log index of the last
    change.
    """

    changed: LogIndex
    number: InodeNumber
    mode: int  # type and permissions, as in stat
    links: int  # for a directory: 2 plus the number of subdirectories
    uid: int
    gid: int
    atime: int
    mtime: int
    ctime: int
    size: int = 0  # bytes; for a directory, the number of entries
    allocated: int = 0  # bytes in extents; holes are not counted
    device: int = 0  # device nodes only, but see STUB
    parent: InodeNumber = InodeNumber(0)  # directories only
    target: bytes = b""  # symbolic links only
    xattr_bytes: int = 0  # total size of names and values
    protection: Protection | None = None  # of its data, or inherited by new children; None: volume default
    read_level: ReadLevel | None = None  # its own, or inherited by new children; None: volume default
    realm: RealmId = ROOT_REALM  # the realm whose primary region accepts changes to it
    content: int = 0  # local log index of the last change to its bytes or size; 0: none since cluster version 3
    project: int = 0  # id of the directory quota that it counts toward; 0: none
    retention: int = 0  # the flags SEALED and PINNED

    @property
    def is_sealed(self) -> bool:
        """Whether it is under retention or a legal hold."""
        return bool(self.retention & SEALED)

    @property
    def is_directory(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_stub(self) -> bool:
        """Whether another group has this directory's attributes and entries."""
        return self.device == STUB and stat.S_ISDIR(self.mode)

    @property
    def is_regular(self) -> bool:
        """Whether this is a regular file."""
        return stat.S_ISREG(self.mode)

    @property
    def is_symlink(self) -> bool:
        """Whether this is a symbolic link."""
        return stat.S_ISLNK(self.mode)

    @property
    def kind(self) -> int:
        """The type bits of the mode."""
        return stat.S_IFMT(self.mode)

    @property
    def stat_blocks(self) -> int:
        """The allocated size in 512-byte blocks, as in st_blocks."""
        return -(-self.allocated // _STAT_BLOCK_BYTES)  # rounded up; computed for every entry of a listing

    def with_permissions(self, mode: int) -> int:
        """Return this inode's type bits combined with the permission bits of `mode`."""
        return self.kind | (mode & _PERMISSIONS)


def without_privileges(mode: int) -> int:
    """Return the mode after a write, truncate or chown by another user.

    The setuid bit is cleared, and so is the setgid bit if the file is group-executable.
    """
    mode &= ~stat.S_ISUID
    if mode & stat.S_IXGRP:
        mode &= ~stat.S_ISGID
    return mode


def type_name(mode: int) -> Literal["file", "directory", "symlink", "special"]:
    """Return the type of a file as reports name it."""
    if stat.S_ISREG(mode):
        return "file"
    return "directory" if stat.S_ISDIR(mode) else "symlink" if stat.S_ISLNK(mode) else "special"
