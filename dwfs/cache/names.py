"""What names lead to, as this mount knows it, and which names are free.

While nobody else may change it, a directory of which as many names are known as it has entries is known whole: every
other name in it is free. So nothing has to be remembered of a directory but its names, and one that was shed makes its
directory less than whole. Of one that is not whole, a filter may know which names are free (dwfs.cache.name_filters).

An answer of the daemon may be older than what was done to the directory meanwhile: whoever asks notes how many changes
there had been (`asked`). What was changed here since counts more; and where it is not known any more what that was,
nothing is learnt.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import attrs

from dwd.model.ids import InodeNumber
from dwfs.cache.name_filters import NameFilters

NAMES_MAX: Final = 1 << 17  # about 20 MiB; each directory counts as one, too. Shed: who was changed longest ago
LEARNT_MAX: Final = NAMES_MAX // 4  # entries of a directory whose names are remembered from a listing
_SHED_PART: Final = 16  # of them at once
_MISSES: Final = (2, 16, 128)  # free names that the daemon was asked for: then a directory may be worth reading
_READ_FOR_EACH: Final = 1024  # entries
FREE: Final = InodeNumber(0)  # in place of an inode: nothing has this name


@attrs.define(eq=False)
class _Directory:
    changed: int  # the last change of its names that was made here
    lost: int  # the last of those after which a name was forgotten
    names: dict[bytes, InodeNumber] = attrs.field(factory=dict)
    taken: int = 0  # of the names, those that are not free
    misses: int = 0


class NameCache:
    """Names by their directories."""

    def __init__(self, names_max: int = NAMES_MAX) -> None:
        self._directories: dict[InodeNumber, _Directory] = {}
        self._names_max = names_max
        self._count = 0
        self._changes = 0  # the last change of any directory that is not remembered
        self.filters: Final = NameFilters()

    def get(self, parent: InodeNumber, name: bytes) -> InodeNumber | None:
        """The inode under a name, or FREE; None: that is not known."""
        directory = self._directories.get(parent)
        number = None if directory is None else directory.names.get(name)
        if number is None and (its := self.filters.get(parent)) is not None and its.lacks(name):
            return FREE
        return number

    def is_whole(self, parent: InodeNumber, entries: int) -> bool:
        """Whether all names of a directory are known, which has so many."""
        directory = self._directories.get(parent)
        return entries == (0 if directory is None else directory.taken)

    def listed(self, parent: InodeNumber) -> dict[bytes, InodeNumber]:
        """The names that are known to lead somewhere."""
        directory = self._directories.get(parent)
        return {} if directory is None else {name: to for name, to in directory.names.items() if to != FREE}

    def put(self, parent: InodeNumber, name: bytes, number: InodeNumber, change: int) -> None:
        """A name leads there since this change, which was made here; FREE: nowhere."""
        directory = self._directory(parent)
        directory.changed = change
        self.filters.changed(parent, name)
        self._set(directory, name, number)
        self._shed()

    def drop(self, parent: InodeNumber, name: bytes, change: int) -> None:
        """What the name leads to since this change is not known, or need not be."""
        directory = self._directory(parent)
        directory.changed = directory.lost = change
        self.filters.changed(parent, name)
        self._unset(directory, name)
        self._shed()

    def learn(self, parent: InodeNumber, found: Iterable[tuple[bytes, InodeNumber]], asked: int) -> None:
        """The daemon has said where names lead; it was asked after so many changes."""
        directory = self._directories.get(parent)
        if asked < (self._changes if directory is None else directory.lost):
            return
        directory = directory or self._directory(parent)
        is_newest = asked >= directory.changed
        for name, number in found:
            if is_newest or name not in directory.names:
                self._set(directory, name, number)
        self._shed()

    def missed(self, parent: InodeNumber) -> int:
        """The daemon was asked for a free name: how many entries the directory may have to be read for that now."""
        directory = self._directory(parent)
        directory.misses += 1
        self._shed()
        return _READ_FOR_EACH * directory.misses if directory.misses in _MISSES else 0

    def forget(self, parent: InodeNumber, change: int) -> None:
        """Forget the names of one directory; what was asked before this change is not learnt any more."""
        self.filters.forget(parent)
        directory = self._directories.get(parent)
        if directory is not None:
            self._count -= len(directory.names)
            self._directories[parent] = _Directory(change, change)

    def clear(self, change: int) -> None:
        """Forget all; what was asked before this change is not learnt any more."""
        self._directories.clear()
        self.filters.clear()
        self._count = 0
        self._changes = change

    def _directory(self, parent: InodeNumber) -> _Directory:
        directory = self._directories.pop(parent, None)
        if directory is None:
            directory = _Directory(self._changes, self._changes)
            self._count += 1
        self._directories[parent] = directory
        return directory

    def _set(self, directory: _Directory, name: bytes, number: InodeNumber) -> None:
        self._unset(directory, name)
        directory.names[name] = number
        directory.taken += number != FREE
        self._count += 1

    def _unset(self, directory: _Directory, name: bytes) -> None:
        known = directory.names.pop(name, None)
        if known is not None:
            directory.taken -= known != FREE
            self._count -= 1

    def _shed(self) -> None:
        """Many at once: the first of a dict whose first ones went is slow to find."""
        if self._count <= self._names_max:
            return
        excess = self._count - self._names_max + self._names_max // _SHED_PART
        for parent, directory in list(islice(self._directories.items(), excess)):
            directory.lost = directory.changed
            for name in list(islice(directory.names, excess)):
                self._unset(directory, name)
                excess -= 1
            if excess <= 0:
                return
            del self._directories[parent]
            self._count -= 1
            excess -= 1
            self._changes = max(self._changes, directory.changed)
