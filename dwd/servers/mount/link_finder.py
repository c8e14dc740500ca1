"""The directory entries of an inode, which the metadata does not index."""

import stat
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX
from dwd.model.partition_ids import partition_of
from dwd.statemachine.namespace.queries import names_listed
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

Link: TypeAlias = tuple[InodeNumber, bytes]  # a directory and a name

_INODES_MAX: Final = 131_072  # the least recently used are dropped; about 40 MiB
_LINKS_MAX: Final = 4  # per inode
_PAGE_ENTRIES: Final = 256
_NEIGHBORS_MAX: Final = 1024


class LinkFinder:
    """The entries that squashed mounts have used, in any state, and the search for others."""

    def __init__(self) -> None:
        self._links: BoundedMap[InodeNumber, tuple[Link, ...]] = BoundedMap(_INODES_MAX)

    def add(self, number: InodeNumber, link: Link) -> None:
        """Remember an entry."""
        self._links[number] = (link, *(other for other in self.remembered(number) if other != link))[:_LINKS_MAX]

    def remembered(self, number: InodeNumber) -> tuple[Link, ...]:
        """Return entries that an inode has or once had."""
        if number in self._links:
            self._links.move_to_end(number)
        return self._links.get(number, ())

    def confirmed(self, state: State, number: InodeNumber) -> list[Link]:
        """Return the remembered entries that exist in a state."""
        entries = ((link, state.find_entry(*link)) for link in self.remembered(number))
        return [link for link, entry in entries if entry is not None and entry.number == number]

    def is_in(self, state: State, directory: InodeNumber, number: InodeNumber) -> bool:
        """Return whether a directory has an entry of an inode that is remembered or on its first page."""
        if any(parent == directory for parent, _ in self.confirmed(state, number)):
            return True
        for name, listed in names_listed(state, directory, 0, DIRECTORY_PAGE_ENTRIES_MAX):
            if listed == number:
                self.add(number, (directory, name))
                return True
        return False

    def search(
        self, state: State, inode: Inode, top: InodeNumber, enters: Callable[[InodeNumber], bool]
    ) -> Iterator[bool]:
        """Look for an inode in likely directories, and then below `top` in those that `enters` accepts.

        Yields after each short step whether it has added an entry of the inode. The state may change between steps.
        """
        if inode.is_directory:
            yield from self._walk(state, inode.number, inode.parent)
            if inode.is_stub:  # it has its current parent even in a snapshot
                yield from self._walk(state, inode.number, top, enters)
            return
        for parent in dict.fromkeys(parent for parent, _ in self.remembered(inode.number)):
            yield from self._walk(state, inode.number, parent)
        for number in range(inode.number - 1, max(inode.number - _NEIGHBORS_MAX, 0), -1):  # created just before it
            if partition_of(number) != partition_of(inode.number):
                break
            if (neighbor := state.find_inode(InodeNumber(number))) is not None and neighbor.is_directory:
                yield from self._walk(state, inode.number, neighbor.number)
            yield False
        yield from self._walk(state, inode.number, top, enters)

    def _walk(
        self,
        state: State,
        number: InodeNumber,
        top: InodeNumber,
        enters: Callable[[InodeNumber], bool] = lambda _: False,
    ) -> Iterator[bool]:
        pending = [(top, keys.rows_of(b"D", top)[0])]  # at most a page for each level
        while pending:
            directory, start = pending.pop()
            rows = list(state.store.range(start, keys.rows_of(b"D", directory)[1], _PAGE_ENTRIES))
            if len(rows) == _PAGE_ENTRIES:
                pending.append((directory, rows[-1][0] + b"\1"))  # no name contains a zero byte
            page = {keys.entry_name(key): records.ENTRY.decode(raw) for key, raw in rows}
            below = (entry.number for entry in page.values() if stat.S_ISDIR(entry.kind))
            pending += [(child, keys.rows_of(b"D", child)[0]) for child in below if enters(child)]
            if is_found := any(entry.number == number for entry in page.values()):
                for name, entry in page.items():  # the mount probably uses the others too
                    self.add(entry.number, (directory, name))
            yield is_found
