"""The inodes of a directory tree, as a compact set."""

import stat
from collections import Counter
from collections.abc import Iterator
from typing import Final

import attrs

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.system.runtime.time_slicing import TimeSlicer

_PAGE_ROWS: Final = 256
_BITMAP_BITS: Final = 1024


def entry_pages(state: State, directory: InodeNumber) -> Iterator[list[tuple[bytes, records.EntryRecord]]]:
    """Yield the names and entries of a directory in pages, between which the state may change."""
    start, end = keys.entries_from(directory, 0), keys.entries_from(InodeNumber(directory + 1), 0)
    while rows := list(state.store.range(start, end, _PAGE_ROWS)):
        yield [(keys.entry_name(key), records.ENTRY.decode(raw)) for key, raw in rows]
        start = rows[-1][0] + b"\0"


@attrs.frozen
class TreeMembers:
    """The number of names that each inode has in a tree."""

    _bitmaps: Counter[int] = attrs.Factory(Counter)
    _further_names: Counter[int] = attrs.Factory(Counter)

    def names_of(self, number: InodeNumber) -> int:
        """Return how many names an inode has in the tree."""
        bitmap, bit = divmod(number, _BITMAP_BITS)
        return (self._bitmaps[bitmap] >> bit & 1) + self._further_names[number]

    def add(self, number: InodeNumber) -> None:
        """Count a name."""
        if self.names_of(number):
            self._further_names[number] += 1
        else:
            self._bitmaps[number // _BITMAP_BITS] |= 1 << number % _BITMAP_BITS


async def members_of(state: State, root: InodeNumber) -> TreeMembers:
    """Walk a tree. The result is exact only if the tree does not change meanwhile."""
    members, pending, slicer = TreeMembers(), [root], TimeSlicer()
    members.add(root)
    while pending:
        for page in entry_pages(state, pending.pop()):
            for _, entry in page:
                if stat.S_ISDIR(entry.kind) and not members.names_of(entry.number):
                    pending.append(entry.number)
                members.add(entry.number)
            await slicer.pause()
    return members
