"""The directory entry cache, including negative entries.

While no other mount can change a directory, it is fully cached if the number of cached names equals its entry count.
Every other name is then absent. No completeness flag is needed, and evicting a name makes the directory incomplete
automatically. For an incomplete directory, a filter may still rule out names (dwfs.cache.name_filters).

A reply from the daemon may predate local changes to the directory, so each request records the local change number
(`requested_at`). Later local changes take precedence. If one of them is no longer cached, the reply is ignored.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

import attrs

from dwd.model.ids import InodeNumber
from dwfs.cache.name_filters import NameFilters

NAMES_MAX: Final = 1 << 17  # about 20 MiB; each directory also counts as one; the least recently changed are evicted
LEARNT_MAX: Final = NAMES_MAX // 4  # largest directory whose names are cached from a listing
_EVICT_DIVISOR: Final = 16  # evict 1/16 at once
_MISSES: Final = (2, 16, 128)  # negative lookup counts at which reading the whole directory is considered
_ENTRIES_PER_MISS: Final = 1024  # directory entries allowed per miss
FREE: Final = InodeNumber(0)  # in place of an inode number: a negative entry


@attrs.define(eq=False)
class _Directory:
    changed: int  # number of the last local change to its entries
    lost: int  # number of the last local change after which a name was dropped
    names: dict[bytes, InodeNumber] = attrs.field(factory=dict)
    taken: int = 0  # number of positive entries
    misses: int = 0


class NameCache:
    """Cached directory entries, by directory."""

    def __init__(self, names_max: int = NAMES_MAX) -> None:
        self._directories: dict[InodeNumber, _Directory] = {}
        self._names_max = names_max
        self._count = 0
        self._changes = 0  # the last change to any directory that is not cached
        self.filters: Final = NameFilters()

    def get(self, parent: InodeNumber, name: bytes) -> InodeNumber | None:
        """Return a name's inode number, FREE if the name is absent, or None if it is not cached."""
        directory = self._directories.get(parent)
        number = None if directory is None else directory.names.get(name)
        if number is None and (name_filter := self.filters.get(parent)) is not None and name_filter.excludes(name):
            return FREE
        return number

    def is_complete(self, parent: InodeNumber, entries: int) -> bool:
        """Return whether all names of a directory with `entries` entries are cached."""
        directory = self._directories.get(parent)
        return entries == (0 if directory is None else directory.taken)

    def cached(self, parent: InodeNumber) -> Mapping[bytes, InodeNumber]:
        """Return a view of a directory's cached entries, including negative ones."""
        directory = self._directories.get(parent)
        return {} if directory is None else directory.names

    def listed(self, parent: InodeNumber) -> dict[bytes, InodeNumber]:
        """Return a directory's cached positive entries."""
        directory = self._directories.get(parent)
        return {} if directory is None else {name: number for name, number in directory.names.items() if number != FREE}

    def entries(self) -> Iterable[tuple[InodeNumber, bytes, InodeNumber]]:
        """Yield the directory, name and inode of all cached positive entries."""
        return ((parent, *entry) for parent in self._directories for entry in self.listed(parent).items())

    def put(self, parent: InodeNumber, name: bytes, number: InodeNumber, change: int) -> None:
        """Set an entry as of local change number `change`; FREE makes it a negative entry."""
        directory = self._directory(parent)
        directory.changed = change
        self.filters.changed(parent, name)
        self._set(directory, name, number)
        self._evict()

    def drop(self, parent: InodeNumber, name: bytes, change: int) -> None:
        """Remove an entry from the cache as of local change number `change`."""
        directory = self._directory(parent)
        directory.changed = directory.lost = change
        self.filters.changed(parent, name)
        self._unset(directory, name)
        self._evict()

    def learn(self, parent: InodeNumber, found: Iterable[tuple[bytes, InodeNumber]], requested_at: int) -> None:
        """Cache entries from the reply to a request that was sent at change `requested_at`."""
        directory = self._directories.get(parent)
        if requested_at < (self._changes if directory is None else directory.lost):
            return
        directory = directory or self._directory(parent)
        is_newest = requested_at >= directory.changed
        for name, number in found:
            if is_newest or name not in directory.names:
                self._set(directory, name, number)
        self._evict()

    def missed(self, parent: InodeNumber) -> int:
        """Count a negative lookup; return the largest directory size now worth reading in full, or 0."""
        directory = self._directory(parent)
        directory.misses += 1
        self._evict()
        return _ENTRIES_PER_MISS * directory.misses if directory.misses in _MISSES else 0

    def forget(self, parent: InodeNumber, change: int) -> None:
        """Invalidate one directory, and ignore replies to requests sent before `change`."""
        self.filters.forget(parent)
        directory = self._directories.get(parent)
        if directory is not None:
            self._count -= len(directory.names)
            self._directories[parent] = _Directory(change, change)

    def clear(self, change: int) -> None:
        """Invalidate all directories, and ignore replies to requests sent before `change`."""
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

    def _evict(self) -> None:
        """Evict in bulk: finding a dict's first key is slow after many deletions at the front."""
        if self._count <= self._names_max:
            return
        excess = self._count - self._names_max + self._names_max // _EVICT_DIVISOR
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
