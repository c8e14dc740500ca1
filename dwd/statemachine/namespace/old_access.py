"""The access rule for snapshots, which mounts, gateways and the server all apply.

A reader needs access along the whole path as it was, and to whatever has the inode or the name of each step now.
"""

from collections.abc import Generator, Iterator
from typing import TypeAlias

import attrs

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode

_READ, _SEARCH = 4, 1

Query: TypeAlias = tuple[InodeNumber, bytes]  # for a current inode or, with a name, for that entry in it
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
            # A directory has moved. A file has no known parent.
            while step.parent and inode.parent and inode.parent not in searched:
                if (inode := (yield inode.parent, b"")) is None:
                    break
                searched.add(inode.number)
                required.append((inode, _SEARCH))
        for inode in counterparts.values():  # the x bit means something else for another type
            required.append((inode, _READ if bits and inode.kind != step.inode.kind else bits))
        directories = [number for number, inode in counterparts.items() if inode.is_directory]
        searched.update(directories)
    return required
