"""Inodes as the daemon last told them, or as they will be there: bounded, least recently used goes first.

`changed` orders what the daemon tells of an inode, so answers may come in any order. What was done here and is not
answered yet counts more than any answer to a question that was asked before: changes made here are numbered, whoever
asks notes the last of them (`asked`), and each inode has the last that touched it. Such an inode has a `changed` of
AHEAD and more, until the daemon says what it really is.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode

INODES_MAX: Final = 65_536  # shed the least recently used: about 30 MiB
_SHED_PART: Final = 16  # of all that is cached goes at once: the first of a dict whose first ones went is slow to find
AHEAD: Final = 1 << 62  # no log is so long


class Asked(msgspec.Struct, frozen=True, gc=False):
    """When the daemon was asked: what had landed by then, how often all had been forgotten, what was changed here."""

    landings: int
    forgotten: int
    changes: int


class InodeCache:
    """What is known of inodes."""

    def __init__(self, inodes_max: int = INODES_MAX) -> None:
        self._inodes: dict[InodeNumber, Inode] = {}
        self._inodes_max = inodes_max
        self._touched: dict[InodeNumber, int] = {}  # by changes that are not answered: the last of them
        self.changes = 0  # made here so far
        self.sheds = 0  # what was read before the last of them may be older than what was known and shed

    def __len__(self) -> int:
        """How many are known."""
        return len(self._inodes)

    def get(self, number: InodeNumber) -> Inode | None:
        """What is known of an inode; it is now the most recently used."""
        inode = self._inodes.pop(number, None)
        if inode is not None:
            self._inodes[number] = inode
        return inode

    def all_of(self, numbers: Iterable[InodeNumber]) -> list[Inode] | None:
        """Many at once; None: one is not known. Being listed is no use: a walk must not shed what is worked on."""
        try:
            return list(map(self._inodes.__getitem__, numbers))
        except KeyError:
            return None

    def newest(self, inode: Inode) -> Inode:
        """This inode, or what has been learnt of it since."""
        known = self._inodes.get(inode.number, inode)
        return inode if known.changed < inode.changed else known

    def is_older(self, number: InodeNumber, asked: int) -> bool:
        """Whether an answer lacks what was done to the inode here."""
        return self._touched.get(number, 0) > asked

    def put(self, inode: Inode) -> None:
        """Learn an inode, unless a newer one is known. The answer lacks nothing that was done here (is_older)."""
        known = self._inodes.pop(inode.number, None)
        if known is not None and inode.changed < known.changed < AHEAD:
            inode = known
        self._set(inode)

    def put_all(self, inodes: Iterable[Inode]) -> None:
        """Learn several."""
        for inode in inodes:
            self.put(inode)

    def foresee(self, inodes: Iterable[Inode], change: int) -> None:
        """These will be so at the daemon, by a change that was made here."""
        for inode in inodes:
            self._inodes.pop(inode.number, None)
            self._set(inode)
            self._touched[inode.number] = change

    def confirm(self, inodes: Iterable[Inode], change: int) -> None:
        """The daemon has made that change; what is not known any more, or was changed again since, is not learnt."""
        for inode in inodes:
            if self._touched.get(inode.number) == change:
                del self._touched[inode.number]
                if inode.number in self._inodes:
                    self.put(inode)

    def void(self, inodes: Iterable[Inode], change: int) -> None:
        """That change did not happen."""
        for inode in inodes:
            if self._touched.get(inode.number) == change:
                del self._touched[inode.number]

    def drop(self, number: InodeNumber) -> None:
        """Forget one."""
        self._inodes.pop(number, None)

    def clear(self) -> None:
        """Forget all."""
        self._inodes.clear()

    def _set(self, inode: Inode) -> None:
        self._inodes[inode.number] = inode
        if len(self._inodes) > self._inodes_max:
            self.sheds += 1
            for number in list(islice(self._inodes, 1 + self._inodes_max // _SHED_PART)):
                del self._inodes[number]
