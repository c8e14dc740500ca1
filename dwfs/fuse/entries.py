"""Inodes in the form in which pyfuse3 replies with them."""

from typing import Final

import pyfuse3

from dwd.model.inode import Inode
from dwd.model.units import KIB

PREFERRED_BYTES: Final = 512 * KIB  # st_blksize of a file: what cp reads and writes at a time
LISTED_BYTES: Final = 4 * KIB  # st_blksize of a directory: see new_entry


def entry_of(inode: Inode, name_s: float, attributes_s: float) -> pyfuse3.EntryAttributes:
    """Return an inode's entry, with the times for which the kernel may cache its name and attributes."""
    entry = new_entry(LISTED_BYTES if inode.is_directory else PREFERRED_BYTES)
    entry.entry_timeout, entry.attr_timeout = name_s, attributes_s
    fill_entry(entry, inode)
    return entry


def new_entry(preferred_bytes: int) -> pyfuse3.EntryAttributes:
    """Return an entry with the fields that do not depend on the inode.

    The C library reads a directory in chunks of its st_blksize, but at least 32 KiB. With 512 KiB, a program would wait
    for thousands of entries before getting the first, and the daemon would then wait for the program.
    """
    entry = pyfuse3.EntryAttributes()
    entry.st_blksize = preferred_bytes
    return entry


def fill_entry(entry: pyfuse3.EntryAttributes, inode: Inode) -> None:
    """Set the fields that depend on the inode."""
    entry.st_ino = inode.number
    entry.st_mode = inode.mode
    entry.st_nlink = inode.links
    entry.st_uid = inode.uid
    entry.st_gid = inode.gid
    entry.st_rdev = inode.device
    entry.st_size = inode.size
    entry.st_blocks = inode.stat_blocks
    entry.st_atime_ns = inode.atime
    entry.st_mtime_ns = inode.mtime
    entry.st_ctime_ns = inode.ctime
