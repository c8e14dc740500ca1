"""The access rule for snapshots, which mounts, gateways and the server all apply.

A reader needs access along the whole path as it was, and to whatever has the inode or the name of each step now.
A file stores no parent, so one that has left its directory is open only to its owner.
"""

from collections.abc import Generator, Iterator
from typing import TypeAlias

import attrs
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode

_READ, _SEARCH = 4, 1
_GROUP_AND_OTHERS = 0o077

# For a current inode (b""), for its entry with a name, or for an entry with a number on the first page of its listing.
Query: TypeAlias = tuple[InodeNumber, bytes | InodeNumber]
Requirements: TypeAlias = list[tuple[Inode, int]]  # with permission bits


@attrs.frozen(eq=False)
class OldPath:
    """A path in a snapshot. It begins at the volume's root or at a token's directory."""

    inode: Inode
    name: bytes = b""
    parent: "OldPath | None" = None

    def steps(self, wanted: int) -> Iterator[tuple["OldPath", int]]:
        """Yield each step upward, with the permission bits that it must grant."""
        step: OldPath | None = self
        while step is not None:
            yield step, wanted
            step, wanted = step.parent, _SEARCH


def current_requirements(path: OldPath, wanted: int) -> Generator[Query, Inode | None, Requirements]:
    """Return the current inodes that must also grant access. The caller answers each query, with None if absent."""
    required: Requirements = []
    directories: list[InodeNumber] = []  # the counterparts of the previous step
    searched = {ROOT}
    for step, bits in reversed(list(path.steps(wanted))):
        counterparts: dict[InodeNumber, Inode] = {}
        for directory in directories:
            if (inode := (yield directory, step.name)) is not None:
                counterparts[inode.number] = inode
        if step.inode.number not in counterparts and (inode := (yield step.inode.number, b"")) and inode.links:
            counterparts[inode.number] = inode
            if not inode.is_directory and not (yield from _is_in(directories, inode)):
                required.append((replace(inode, mode=inode.mode & ~_GROUP_AND_OTHERS, xattr_bytes=0), bits))
            while step.parent and inode.parent and inode.parent not in searched:  # a directory has moved
                if (inode := (yield inode.parent, b"")) is None:
                    break
                searched.add(inode.number)
                required.append((inode, _SEARCH))
        for inode in counterparts.values():  # the x bit means something else for another type
            required.append((inode, _READ if bits and inode.kind != step.inode.kind else bits))
        directories = [number for number, inode in counterparts.items() if inode.is_directory]
        searched.update(directories)
    return required


def _is_in(directories: list[InodeNumber], file: Inode) -> Generator[Query, Inode | None, bool]:
    for directory in directories:
        if (yield directory, file.number) is not None:
            return True
    return False
